apiVersion: v2
name: holdfast
description: A sharded, strongly consistent key-value store that serves the etcd v3 API
type: application
# Both are the version in Cargo.toml.
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.30.0-0"
keywords: [database, etcd, key-value, raft]
annotations:
  licenses: Apache-2.0
