# Three nodes on one machine, for trials: they have no TLS, and whoever reaches them may do everything.
# docs/install.md shows how to build the image. Then:
#
#   docker compose -f packaging/compose.yaml up
#   export ATOLL_ENDPOINTS=127.0.0.1:7400,127.0.0.1:7403,127.0.0.1:7406
#
# Other services of this file use atoll-1:7400,atoll-2:7400,atoll-3:7400. The console is at http://127.0.0.1:7402.
name: atoll

x-node: &node
  image: atoll:0.6.0
  command: [serve, --insecure-listen, --bootstrap, "1=atoll-1,2=atoll-2,3=atoll-3"]
  restart: on-failure

services:
  atoll-1:
    <<: *node
    environment: {ATOLL_NODE_ID: "1"}
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7402:7402"]
    volumes: ["data-1:/var/lib/atoll"]
  atoll-2:
    <<: *node
    environment: {ATOLL_NODE_ID: "2"}
    ports: ["127.0.0.1:7403:7400", "127.0.0.1:7405:7402"]
    volumes: ["data-2:/var/lib/atoll"]
  atoll-3:
    <<: *node
    environment: {ATOLL_NODE_ID: "3"}
    ports: ["127.0.0.1:7406:7400", "127.0.0.1:7408:7402"]
    volumes: ["data-3:/var/lib/atoll"]

volumes:
  data-1:
  data-2:
  data-3:
