# What a k3s server holds: its own objects with its marks, then a user's.
apiVersion: v1
kind: Node
metadata:
  name: pi-0a1b2c3d
  finalizers: [wrangler.cattle.io/node]
  labels: {kubernetes.io/hostname: pi-0a1b2c3d, node-role.kubernetes.io/control-plane: "true", disk: ssd}
  annotations: {k3s.io/node-args: '["server"]', flannel.alpha.coreos.com/backend-type: vxlan}
spec: {podCIDR: 10.42.0.0/24, providerID: "k3s://pi-0a1b2c3d"}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: coredns
  namespace: kube-system
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: coredns}
spec:
  selector: {matchLabels: {k8s-app: kube-dns}}
  template:
    metadata: {labels: {k8s-app: kube-dns}}
    spec: {containers: [{name: coredns, image: "rancher/mirrored-coredns-coredns:1", imagePullPolicy: Never}]}
---
apiVersion: v1
kind: Service
metadata:
  name: kube-dns
  namespace: kube-system
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: coredns}
spec: {clusterIP: 10.43.0.10, selector: {k8s-app: kube-dns}, ports: [{port: 53, protocol: UDP}]}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: v1beta1.metrics.k8s.io
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: metrics-apiservice}
spec: {group: metrics.k8s.io, version: v1beta1, service: {name: metrics-server, namespace: kube-system}, insecureSkipTLSVerify: true, groupPriorityMinimum: 100, versionPriority: 100}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: local-path
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: local-storage, storageclass.kubernetes.io/is-default-class: "true"}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: local-path-config
  namespace: kube-system
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: local-storage}
data:
  config.json: '{"nodePathMap": [{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": ["/var/lib/rancher/k3s/storage"]}]}'
---
apiVersion: v1
kind: Secret
metadata:
  name: k3s-serving
  namespace: kube-system
  annotations: {listener.cattle.io/cn-learned.test: learned.test, listener.cattle.io/cn-localhost: localhost}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: helmcharts.helm.cattle.io}
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {kind: HelmChart, plural: helmcharts}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata:
  name: traefik
  namespace: kube-system
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: traefik}
spec: {chart: "https://%{KUBERNETES_API}%/static/charts/traefik-1.tgz"}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: traefik
  annotations: {meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system, ingressclass.kubernetes.io/is-default-class: "true"}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Namespace
metadata: {name: home}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: own, namespace: kube-system, finalizers: [wrangler.cattle.io/on-helm-chart-remove]}
spec: {chart: "https://%{KUBERNETES_API}%/static/own", targetNamespace: home}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: lamps.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Lamp, plural: lamps}
  versions:
    - {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: example.com/v2
kind: Lamp
metadata: {name: porch, namespace: home}
spec: {watts: 5}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: default, namespace: home}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: admin, namespace: home}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: home}]
---
apiVersion: v1
kind: Secret
metadata: {name: password, namespace: home}
stringData: {password: correct-horse}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: pvc-1
  annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  claimRef: {namespace: home, name: data}
  local: {path: /var/lib/rancher/k3s/storage/pvc-1_home_data}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [pi-0a1b2c3d]}]}]}}
  persistentVolumeReclaimPolicy: Delete
  storageClassName: local-path
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: home}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, volumeName: pvc-1}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: home, labels: {app: db}}
spec:
  nodeName: pi-0a1b2c3d
  terminationGracePeriodSeconds: 0
  containers:
    - {name: db, image: "sampan.test/web:1", imagePullPolicy: Never, command: [httpd, -f, -h, /data, -p, "8080"], volumeMounts: [{name: data, mountPath: /data}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: home, finalizers: [service.kubernetes.io/load-balancer-cleanup]}
spec: {type: LoadBalancer, clusterIP: 10.43.0.77, selector: {app: db}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: db, namespace: home}
spec:
  ingressClassName: traefik
  rules: [{host: db.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: db, port: {number: 8080}}}}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: home}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: web, image: "sampan.test/web:1", imagePullPolicy: Never}]
