apiVersion: conveyor.etl/v1
kind: Pipeline
metadata:
  name: orders
  namespace: shop
  labels:
    team: data
spec:
  source: kafka
  steps: [enrich]
  sink: archive
