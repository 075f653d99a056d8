apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "shop.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "shop.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/config.yaml") . | sha256sum }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: {{ .Values.image }}
          ports:
            - {name: http, containerPort: 8080}
            {{- if .Values.extra }}
            - {name: more, containerPort: 8081}
            {{- end }}
          env:
            - name: GREETING
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}, key: greeting}}
            {{- if .Values.extra }}
            - {name: MOTTO, value: more}
            {{- end }}
            - {name: RELEASE, value: {{ .Release.Name }}}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
          volumeMounts:
            - {name: data, mountPath: /data}
        {{- if .Values.sidecar }}
        - name: sidecar
          image: {{ .Values.image }}
          args: [sleep, "10000"]
        {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: {{ .Release.Name }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  selector: {{- include "shop.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 80, targetPort: http}
    {{- if .Values.extra }}
    - {name: more, port: 81, targetPort: more}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "shop.selector" . | nindent 6 }}
{{- if .Values.extra }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ .Release.Name }}-db}
  minReplicas: 1
  maxReplicas: 2
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  rules:
    - host: shop.example.org
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ .Release.Name }}, port: {name: http}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "shop.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "shop.selector" . | nindent 6 }}
  ingress: [{}]
{{- end }}
