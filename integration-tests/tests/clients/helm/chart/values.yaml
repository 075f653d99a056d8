replicas: 2
greeting: hello
extra: true
sidecar: false
image: ironclad/demo:0.1.0
