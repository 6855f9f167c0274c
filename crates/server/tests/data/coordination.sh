#!/usr/bin/env bash
# Writes format-N-coordination.tar.zst into the current folder: the data of three nodes in three
# regions, with region policies, leases and held locks, after kill -9. From format 6 on, it
# also has items that a user owns, and a job that waits for a retry. From format 7 on, it has a
# postponed job and compressed large values. $1 is the binary of a release.
set -euo pipefail
atoll=$1 started=()
trap 'kill -9 "${started[@]}" 2>/dev/null || true; rm -rf data ./*.out' EXIT
# Starts a command that keeps running, and waits until it has printed a text.
hold() {
  local out=${#started[@]}.out
  "$atoll" "${@:2}" >"$out" 2>&1 &
  started+=($!)
  until grep -qs "$1" "$out"; do kill -0 $! && sleep 0.2; done
}
hold 'Ctrl-C stops it' dev --data data --port 0 --nodes 3 --regions eu,us,ap --rtt 1ms
ATOLL_ENDPOINTS=$(sed -n 's/.*node 1.*clients \([0-9.:]*\),.*/\1/p' 0.out)
export ATOLL_ENDPOINTS
format=$(sed -n 's/^format //p' data/node-1/IDENTITY)

# Items get owners only while users are enforced. That ends again, so that tests need no login.
if ((format >= 6)); then
  "$atoll" keyspace create team
  echo throw-away-password >password.out
  "$atoll" role grant app readwrite -k team --all
  "$atoll" user add app --role app --new-password-file password.out
  "$atoll" auth enable --new-password-file password.out
  app=(-k team --user app --password-file password.out)
  "$atoll" stream create "${app[@]}" mail --work
  "$atoll" stream schedule "${app[@]}" mail leap-day digest --cron '0 9 29 2 *'
  "$atoll" stream publish "${app[@]}" mail first
  "$atoll" stream consume "${app[@]}" mail --as sender --tries 2 --limit 1
  "$atoll" stream publish "${app[@]}" mail second
  "$atoll" semaphore "${app[@]}" slots --limit 2
  hold holding lock "${app[@]}" deploy --ttl 1000000
  "$atoll" auth disable --user root --password-file password.out
fi

"$atoll" keyspace create users --replicas 1 --home eu --only eu
"$atoll" keyspace create prices --replicas 1 --home us --read-in ap
"$atoll" keyspace create orders --home us --survive region
for keyspace in users prices orders; do "$atoll" put -k $keyspace key "in $keyspace"; done

if ((format >= 7)); then
  post() { curl --silent --fail-with-body --json "$2" "http://$ATOLL_ENDPOINTS/v1/streams/$1"; }
  "$atoll" stream create -k team reports --work
  "$atoll" stream publish -k team reports yearly
  consumer='"keyspace": "team", "stream": "reports", "consumer": "writer"'
  join="\"join\": {$consumer, \"ttl_ms\": 60000}"
  worker=$(post fetch "{$join}" | jq -e .worker)
  token=$(post fetch "{$join, \"worker\": $worker}" | jq -e '.deliveries[0].token')
  post postpone "{$consumer, \"offset\": 1, \"token\": $token, \"delay_ms\": 31536000000}"
  post leave "{$consumer, \"worker\": $worker}"
  "$atoll" stream jobs -k team reports --state delayed -o json

  "$atoll" keyspace create pages
  for page in 1 2 3; do "$atoll" put -k pages $page "$(seq -f "line %g of page $page" -s ', ' 200)"; done
  # This writes the values to the files of each node's engine.
  "$atoll" compact -k pages --defragment
fi

lease=$("$atoll" lease grant 1000000 -o json | jq -r .lease)
"$atoll" put leased value --lease "$lease"
"$atoll" lock report -- true
hold holding lock report --ttl 1000000
"$atoll" put guarded value --guard report=2
"$atoll" lock report --ttl 1000000 &
started+=($!)
until "$atoll" lock report --show -o json | jq -e '.waiting == 1'; do sleep 0.2; done
"$atoll" semaphore pool --limit 3
hold holding semaphore pool --permits 2 --ttl 1000000
hold holding elect chair first --ttl 1000000

# This comes last, because the job's backoff is only a second.
if ((format >= 6)); then
  fail='echo no mail server >&2; exit 3'
  "$atoll" stream consume -k team mail --as sender --drain --limit 1 -- sh -c "$fail" || true
  "$atoll" stream jobs -k team mail --state retrying -o json | jq -e '.failures == 1'
fi

kill -9 "${started[@]}"
wait || true
tar --sparse --owner=0 --group=0 -c data | zstd -19 >"format-$format-coordination.tar.zst"
