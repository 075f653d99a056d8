apiVersion: v2
name: shop
description: A little of everything that charts are made of
type: application
version: 0.1.0
appVersion: "1"
kubeVersion: ">=1.36.0-0"
