#!/usr/bin/env bash
# Lints and renders the chart with the given Helm binary. deploy/check.sh installs the other tools.
set -euo pipefail
cd "$(dirname "$0")/../.."
program=${1:?usage: check.sh PATH-TO-HELM}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
source deploy/reject.sh

# Check the packaged chart, which must not depend on the links to grafana/.
"$program" package deploy/helm/holdfast --destination "$work" >"$work/log" 2>&1 \
    || { cat "$work/log"; exit 1; }
chart=$(echo "$work"/holdfast-*.tgz)
helm() { "$program" "$1" "$chart" --kube-version 1.31.0 --set image.repository=holdfast "${@:2}"; }

# Usage: render NAME FLAG...
# Writes the objects to NAME.json, and checks them.
# shellcheck disable=SC2016 # Variables of jq and Kubernetes.
render() {
    local json=$work/$1.json
    shift
    helm lint --strict --quiet "$@"
    helm template --name-template holdfast --namespace holdfast "$@" >"$work/all.yaml"
    kubectl patch --local --filename "$work/all.yaml" --type merge --patch '{}' --output json \
        >"$json"

    reject "$json" "a pod uses a secret other than its own" \
        'select(.kind | IN("StatefulSet", "CronJob")) | .metadata.name as $own | .. | objects
        | (.secretName, .secret.name, .secretKeyRef.name, .secretRef.name) | values
        | select(test("^" + $own + "((-[0-9]+)?-tls)?$") | not)'
    reject "$json" "a server mounts the keys of other pods" \
        'select(.kind == "StatefulSet").spec.template.spec
        | [.volumes[] | select(.projected or (.secret
            and ([.secret.items[]?.path] | IN(["ca.pem"], ["ca.pem", "crl.pem"]) | not))).name]
            as $keys
        | (.containers + .initContainers)[] | select(.name != "identity")
        | .volumeMounts[] | select(.name | IN($keys[]))'
    reject "$json" "a variable is used before it is defined, so Kubernetes does not expand it" \
        '.spec.template.spec.containers[]?.env as $env | range($env | length) as $i
        | $env[$i].value | values | scan("[$][(](.*?)[)]")[] | select(IN($env[:$i][].name) | not)'
    reject "$json" "helm uninstall would delete data or keys" \
        'select(.kind | IN("Namespace", "PersistentVolumeClaim", "Secret"))
        | select(.metadata.annotations["helm.sh/resource-policy"] != "keep").metadata.name'

    # The newest Kubernetes version and the oldest one worth testing. The validator has no schemas
    # for custom resources.
    jq --raw-output 'select(.apiVersion | test("cert-manager|coreos") | not) | "---", .' "$json" \
        >"$work/built-in.yaml"
    kubernetes-validate --strict --quiet --kubernetes-version 1.37 --kubernetes-version 1.31 \
        "$work/built-in.yaml"
}

render default
for values in deploy/helm/holdfast/examples/*.yaml deploy/helm/test-values.yaml; do
    render "$(basename "$values" .yaml)" --values "$values"
done

# The rules and the dashboards must be those of grafana/, unchanged.
jq 'select(.kind == "PrometheusRule").spec' "$work/production.json" >"$work/rules.json"
promtool check rules "$work/rules.json" >/dev/null
python3 -c 'import json, sys, yaml
rendered, *sources = [yaml.safe_load(open(path))["groups"] for path in sys.argv[1:]]
sys.exit(0 if rendered == sum(sources, []) else "the rules differ from grafana/prometheus")' \
    "$work/rules.json" grafana/prometheus/{rules,alerts}.yml
diff <(jq . grafana/dashboards/*.json) \
    <(jq 'select(.metadata.labels.grafana_dashboard).data[] | fromjson' "$work/production.json")

# Usage: rejects VALUE TEXT
rejects() {
    if helm template --set "$1" &>"$work/log" || ! grep -qF "$2" "$work/log"; then
        echo "the chart must reject $1 with a message that contains '$2'"
        exit 1
    fi
}
rejects replicas=5 replicas
rejects tls.certManager.enabled=true enabled
rejects replicaCount=2 replicaCount
rejects metrics.serviceMonitor.jobName=kv jobName
rejects image.repository= "image.repository is not set"
rejects backup.persistence.enabled=false "backups have no volume"
