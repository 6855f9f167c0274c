#!/bin/sh
# Unpacks Debian's proxies and the clients of their test into the folder $1. It starts no service.
set -eu
mkdir -p "$1"
cd "$1"
packages="nginx libnginx-mod-stream haproxy etcd-client"
missing=$(apt-get install --simulate --no-install-recommends $packages | awk '$1 == "Inst" { print $2 }')
apt-get download -qq $packages $missing
for package in *.deb; do
    dpkg-deb --extract "$package" .
    rm "$package"
done
npm install --silent --ignore-scripts --no-audit --no-fund --prefix . \
    @nats-io/transport-node@3.5.0 @nats-io/jetstream@3.5.0
