#!/bin/sh
# Keeps this pod's certificate and key in /identity up to date.
#
# A StatefulSet cannot name a different Secret for each pod, and Kubernetes never updates a mount of
# a single file. With this copy, the server sees renewals, but not the keys of other servers.
set -eu
umask 077
trap 'exit 0' TERM

copy() {
    if [ -e "$1" ] && ! cmp --silent "$1" "$2"; then
        cp "$1" "$2.new"
        mv "$2.new" "$2"
    fi
}

while true; do
    copy "/keys/$POD.pem" /identity/cert.pem
    copy "/keys/$POD-key.pem" /identity/key.pem
    [ -e /identity/key.pem ] || echo "waiting for the certificate of $POD"
    sleep 5 &
    wait $!
done
