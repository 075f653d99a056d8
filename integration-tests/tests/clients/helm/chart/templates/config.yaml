apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
data:
  greeting: {{ .Values.greeting | quote }}
  {{- if .Values.extra }}
  motto: buy more
  {{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
stringData:
  password: {{ .Values.greeting | sha256sum }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
{{- if .Values.extra }}
---
apiVersion: shop.example.org/v1
kind: Coupon
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  percent: {{ mul .Values.replicas 10 }}
  goods: [apples{{ if eq .Values.greeting "hello" }}, pears{{ end }}]
{{- end }}
