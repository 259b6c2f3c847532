# The app of the remote site. setup.rs fills in the image.
{apiVersion: v1, kind: Namespace, metadata: {name: shed}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: camera}
spec:
  selector: {matchLabels: {app: camera}}
  template:
    metadata: {labels: {app: camera}}
    spec:
      nodeSelector: {kubernetes.io/hostname: shed}
      tolerations: [{key: shed, operator: Exists}]
      containers: [{name: app, image: $IMAGE, command: [serve, camera], volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: camera}}]
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: camera}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: camera}, spec: {selector: {app: camera}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: camera}
spec:
  rules:
  - {host: camera.shed.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: camera, port: {number: 80}}}}]}}
