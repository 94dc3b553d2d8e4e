apiVersion: v2
name: flaredb
description: A distributed key-value store with strong and eventual namespaces
type: application
# Both are the version in Cargo.toml.
version: 0.6.0-dev
appVersion: 0.6.0-dev
kubeVersion: ">=1.27.0-0"
