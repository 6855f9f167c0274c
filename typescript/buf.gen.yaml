# `npm run generate` writes the messages and method descriptions of the gRPC API to src/generated.
version: v2
clean: true
inputs:
  - directory: ../crates/wire/proto
    types:
      - atoll.v1.Kv
      - atoll.v1.Coordination
      - atoll.v1.Streams
      - atoll.v1.Subjects
      - atoll.v1.Auth
      - atoll.v1.Calls
      - atoll.v1.Admin.ClusterStatus
      - atoll.v1.Admin.CreateKeyspace
      - atoll.v1.Admin.DescribeKeyspace
      - atoll.v1.Admin.ListKeyspaces
      - atoll.v1.Failure
plugins:
  - local: protoc-gen-ts_proto
    out: src/generated
    strategy: all
    opt:
      - env=node
      - forceLong=bigint
      - importSuffix=.js
      - outputServices=generic-definitions
      - outputJsonMethods=false
      - useExactTypes=false
