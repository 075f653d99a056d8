apiVersion: v1
kind: Pod
metadata: {name: shell}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: "example.com/busybox:1"
      command: [sleep, "1000"]
      resources: {requests: {memory: 8Mi}, limits: {memory: 64Mi}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "0 0 1 1 *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: "ironclad/demo:0.1.0", args: [echo, last words]}]
