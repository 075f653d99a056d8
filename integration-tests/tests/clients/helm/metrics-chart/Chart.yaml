apiVersion: v2
name: metrics
description: Registers the resource metrics API, as the chart of metrics-server does
version: 0.1.0
