# The objects in data-dir.tar.gz, as they were applied. The controllers added a ReplicaSet, Pods and endpoints.
apiVersion: v1
kind: Namespace
metadata: {name: compat, labels: {compat: "true"}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.com, labels: {compat: "true"}}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Boat, plural: boats}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            x-kubernetes-validations: [{rule: self.planks >= 3, message: too few planks}]
            properties:
              planks: {type: integer}
              colour: {type: string, default: brown}
---
apiVersion: example.com/v1
kind: Boat
metadata: {name: small, namespace: compat}
spec: {planks: 3}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: compat, finalizers: [example.com/keep]}
data: {name: 三板, lines: "one\ntwo\n"}
binaryData: {bytes: AP+A}
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: compat}
stringData: {password: test-only-password}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: alice, namespace: compat}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: alice}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: compat}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: "sampan.test/web:1", resources: {requests: {cpu: 100m}}}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: compat}
spec:
  type: NodePort
  clusterIP: 10.43.0.80
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly, namespace: compat}
spec:
  schedule: "0 3 * * *"
  suspend: true
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: job, image: "sampan.test/web:1"}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: photos, labels: {compat: "true"}}
spec:
  storageClassName: disk
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /srv/photos}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: photos, namespace: compat}
spec:
  storageClassName: disk
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
