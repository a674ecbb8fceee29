#!/usr/bin/env bash
# Creates the CA and the certificates of the release NAME, and writes them to its Secrets. The
# current Secrets are mounted in /secrets. A certificate is kept unless its hosts have changed or it
# expires within 180 days. The CA is never replaced.
set -euo pipefail
: "${NAME:?}" "${NAMESPACE:?}" "${LABELS:?}" "${SERVERS:?}"
account=/var/run/secrets/kubernetes.io/serviceaccount
api=https://kubernetes.default.svc:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$NAMESPACE
cd /tmp

# Usage: apply SUFFIX QUERY KEY=FILE...
apply() {
    local name=$NAME-$1 query=$2 entry
    shift 2
    {
        echo "{apiVersion: v1, kind: Secret, metadata: {name: $name, labels: $LABELS}, data: {"
        for entry in "$@"; do
            [ ! -e "${entry#*=}" ] || echo "${entry%%=*}: '$(base64 --wrap=0 "${entry#*=}")',"
        done
        echo "}}"
    } | curl --silent --show-error --fail --retry 5 --output /dev/null --cacert $account/ca.crt \
        --header @<(echo "Authorization: Bearer $(<$account/token)") \
        --header 'Content-Type: application/apply-patch+yaml' \
        --request PATCH --data-binary @- "$api/secrets/$name?$query"
    echo "applied the Secret $name"
}

# Usage: keep NAME CERTIFICATE KEY
keep() {
    [[ -e $2 && -e $3 ]] && openssl x509 -in "$2" -noout -checkend $((180 * 86400)) >/dev/null \
        && cp "$2" "$1.pem" && cp "$3" "$1-key.pem"
}

if [ -e /secrets/ca/ca-key.pem ]; then
    cp /secrets/ca/*.pem .
elif [ -e /secrets/tls/ca.pem ]; then
    # A new CA has a new cluster ID, so the existing cluster could not use its certificates.
    echo "the Secret $NAME-tls exists, but $NAME-ca does not: restore it" >&2
    exit 1
else
    holdfast cert create-ca
    # With a new field manager and without force, this fails instead of overwriting a CA.
    apply ca "fieldManager=$HOSTNAME" ca.pem=ca.pem ca-key.pem=ca-key.pem
fi
overwrite='fieldManager=holdfast-certificates&force=true'

# Each line of SERVERS has a pod and its hosts.
files=()
while read -r pod hosts; do
    old=/secrets/tls/$pod
    echo "$hosts" >"$pod.hosts"
    if ! { cmp --silent "$pod.hosts" "$old.hosts" && keep "$pod" "$old.pem" "$old-key.pem"; }; then
        holdfast cert create-node --name "$pod" --host "$hosts" --force
    fi
    files+=("$pod.pem=$pod.pem" "$pod-key.pem=$pod-key.pem" "$pod.hosts=$pod.hosts")
done <<<"$SERVERS"
apply tls "$overwrite" ca.pem=ca.pem crl.pem=crl.pem "${files[@]}"

# Usage: client SUFFIX NAME [FLAG]
client() {
    keep "$2" "/secrets/$1/tls.crt" "/secrets/$1/tls.key" \
        || holdfast cert create-client --name "$2" --days 365 --force "${@:3}"
    apply "$1" "$overwrite" ca.crt=ca.pem crl.pem=crl.pem "tls.crt=$2.pem" "tls.key=$2-key.pem"
}
client operator-tls operator --admin
client backup-tls backup --admin
client metrics-tls holdfast-metrics
