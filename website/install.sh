#!/bin/sh
# Installs the site's generators into the folder $1. It needs micromamba, Python 3.11 with venv, and Node 26.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
mdbook=0.5.2
if [ "$(conda/bin/mdbook --version 2>/dev/null)" != "mdbook v$mdbook" ]; then
  rm -rf conda
  micromamba create --quiet --yes --prefix "$PWD/conda" --override-channels --channel conda-forge "mdbook=$mdbook" >/dev/null
fi
[ -x venv/bin/pip ] || python3 -m venv venv
venv/bin/pip install --quiet --no-compile --disable-pip-version-check --requirement "$here/requirements.txt"
cp "$here/package.json" "$here/package-lock.json" .
npm ci --silent --ignore-scripts --prefer-offline --no-audit --no-fund
