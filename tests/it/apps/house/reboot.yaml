# The apps of the rolling reboot. reboot.rs fills in the image.
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      nodeSelector: {node-role.kubernetes.io/control-plane: "true"}
      containers: [{name: app, image: $IMAGE, command: [serve, shop], readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2}}]
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: shop}, spec: {minAvailable: 1, selector: {matchLabels: {app: shop}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {app: shop}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  tls: [{hosts: [shop.home.test], secretName: shop-tls}]
  rules:
  - {host: shop.home.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}}
---
# A bare Pod that counts its starts in an emptyDir.
apiVersion: v1
kind: Pod
metadata: {name: scratch}
spec:
  nodeName: s3
  containers: [{name: app, image: $IMAGE, command: [sh, -c, "echo >>/data/starts; wc -l </data/starts; exec serve scratch"], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, emptyDir: {}}]
