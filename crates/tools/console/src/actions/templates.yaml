# What the editor of a new object starts with. create.rs adds apiVersion and metadata.
---
kind: Deployment
spec:
  replicas: 1
  selector:
    matchLabels:
      app: example
  template:
    metadata:
      labels:
        app: example
    spec:
      containers:
        - name: main
          image: ironclad/demo:0.1.0
          ports:
            - containerPort: 8080
---
kind: Pod
spec:
  containers:
    - name: main
      image: ironclad/demo:0.1.0
---
kind: Job
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: busybox
          command: [echo, hello]
---
kind: CronJob
spec:
  schedule: "0 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: main
              image: busybox
              command: [echo, hello]
---
kind: Service
spec:
  selector:
    app: example
  ports:
    - port: 80
      targetPort: 8080
---
kind: Ingress
spec:
  rules:
    - host: example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: example
                port:
                  number: 80
---
kind: NetworkPolicy
spec:
  podSelector:
    matchLabels:
      app: example
  ingress:
    - from:
        - podSelector: {}
---
kind: ConfigMap
data:
  key: value
---
kind: Secret
stringData:
  key: value
---
kind: PersistentVolumeClaim
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
