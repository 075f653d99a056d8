# Traefik with its defaults. It reads this file as a Go template.
# {{ $address := env "ADDRESS" }} {{ $scratch := env "SCRATCH" }}
http:
  routers:
    # {{ range list "http" "unbuffered" "https" "grpc" "grpcs" "down" }}
    "{{ . }}": {rule: "Host(`{{ . }}.edge.test`)", service: "{{ . }}"}
    "{{ . }}-tls": {rule: "Host(`{{ . }}.edge.test`)", service: "{{ . }}", tls: {}}
    # {{ end }}
    mtls: {rule: "Host(`mtls.edge.test`)", service: http, tls: {options: mtls}}
  services:
    http: {loadBalancer: {servers: [{url: "http://{{ $address }}:7000"}]}}
    unbuffered: {loadBalancer: {servers: [{url: "http://{{ $address }}:7000"}]}}
    https: {loadBalancer: {servers: [{url: "https://{{ $address }}:7001"}], serversTransport: unverified}}
    grpc: {loadBalancer: {servers: [{url: "h2c://{{ $address }}:7002"}]}}
    grpcs: {loadBalancer: {servers: [{url: "https://{{ $address }}:7003"}], serversTransport: unverified}}
    down: {loadBalancer: {servers: [{url: "http://{{ $address }}:7009"}]}}
  serversTransports:
    unverified: {insecureSkipVerify: true}
tls:
  certificates: [{certFile: "{{ $scratch }}/tls.crt", keyFile: "{{ $scratch }}/tls.key"}]
  options:
    mtls: {clientAuth: {caFiles: ["{{ $scratch }}/ca.crt"], clientAuthType: RequireAndVerifyClientCert}}
