#!/usr/bin/env bash
# Writes format-N-under-load.tar.zst into the current folder: the data of three nodes that were
# killed while clients wrote, so that their logs end differently. The file `acknowledged` in it has
# a line `KEYSPACE KEY` for each put that has succeeded.
#
# $1 is the binary of 0.5.0, which runs in the format of the data in the archive $2. With `upgrade`
# as $3 it first raises the format, and the shards of the archive stay idle with their old rules.
set -euo pipefail
atoll=$1 nodes=() writers=()
trap 'kill -9 "${nodes[@]}" "${writers[@]}" 2>/dev/null || true; rm -rf data ./*.out' EXIT
mkdir data
tar --zstd --strip-components=1 --ignore-zeros -xf "$2" -C data

ports() { echo "$((27400 + $1))/$((27410 + $1))/$((27420 + $1))"; }
for id in 1 2 3; do
  IFS=/ read -r client peer http <<<"$(ports $id)"
  "$atoll" serve --node-id $id --data data/node-$id --lanes 1 --wal-segment-bytes 32MiB \
    --listen "127.0.0.1:$client" --peer-listen "127.0.0.1:$peer" --http-listen "127.0.0.1:$http" \
    --bootstrap "1=127.0.0.1:$(ports 1),2=127.0.0.1:$(ports 2),3=127.0.0.1:$(ports 3)" \
    ${REGIONS:+--region "$(cut -d, -f$id <<<"$REGIONS")"} >$id.out 2>&1 &
  nodes+=($!)
done
until curl --silent --fail http://127.0.0.1:2742{1,2,3}/ready >/dev/null; do sleep 0.2; done
export ATOLL_ENDPOINTS=127.0.0.1:27401,127.0.0.1:27402,127.0.0.1:27403
[[ ${3:-} != upgrade ]] || "$atoll" cluster upgrade --timeout 60

keyspaces=(load-a load-b load-c)
for keyspace in "${keyspaces[@]}"; do "$atoll" keyspace create "$keyspace" --timeout 60; done
for keyspace in "${keyspaces[@]}"; do
  for writer in 1 2 3 4; do
    for ((number = 0; ; number++)); do
      key=$writer-$number
      if "$atoll" put -k "$keyspace" $key $key >/dev/null 2>&1; then echo "$keyspace $key"; fi
    done >>data/acknowledged &
    writers+=($!)
  done
done
await_puts() { until (($(wc -l <data/acknowledged) >= $1)); do sleep 0.1; done; }
await_puts 300
kill -STOP "${nodes[2]}"
await_puts 400
# The last node now appends entries that it can't commit.
kill -STOP "${nodes[1]}"
sleep 0.5

kill -9 "${nodes[@]}" "${writers[@]}"
wait || true
format=$(sed -n 's/^format //p' data/node-1/IDENTITY)
tar --sparse --owner=0 --group=0 -c data | zstd -19 --long=23 >"format-$format-under-load.tar.zst"
