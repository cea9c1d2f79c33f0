# Kubernetes manifests that run examples/httpservice as three pods with a shared
# cache. The pods discover each other by watching the EndpointSlices of the
# Service "users", and authenticate with a shared secret.
#
# Set "image" below to your own build of the program. The example stores its data
# in a directory inside each pod, so connect it to a real database first. Then run:
#
#   kubectl create secret generic users-cache --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl apply -f examples/kubernetes/service.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: users
---
# The only permission that package discovery/kubernetes needs.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: users-discovery
rules:
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: users-discovery
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: users-discovery}
subjects:
- {kind: ServiceAccount, name: users}
---
apiVersion: v1
kind: Service
metadata:
  name: users
spec:
  selector: {app: users}
  ports:
  - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: users
spec:
  replicas: 3
  selector:
    matchLabels: {app: users}
  strategy:
    rollingUpdate:
      maxSurge: 1       # start a new pod and let it sync its shards
      maxUnavailable: 0 # stop an old pod only after the new pod is ready
  template:
    metadata:
      labels: {app: users}
    spec:
      serviceAccountName: users
      # Shutdown hands off the pod's data; see docs/KUBERNETES.md for the time that it takes.
      terminationGracePeriodSeconds: 60
      # Spread the pods over the zones. If ZONE is set below, every key is in two zones,
      # unless one zone has more than two thirds of the pods.
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {app: users}
      # Prefer different hosts. A second spread constraint would not work on nodes without a zone
      # label, because the scheduler ignores all such constraints for a node that lacks one key.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: users}
      containers:
      - name: users
        image: example.com/users:1
        args:
        - -listen=:8080
        - -advertise=[$(POD_IP)]:8080 # the brackets work for both IPv4 and IPv6
        - -kubernetes-service=users
        - -zone=$(ZONE)
        env:
        - name: POD_IP
          valueFrom:
            fieldRef: {fieldPath: status.podIP}
        # Kubernetes 1.35 and later copy this label from the node to the pod. Without the label,
        # ZONE is empty and the cache ignores zones. See "Zones" in docs/KUBERNETES.md.
        - name: ZONE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        # The secret authenticates the pods to each other. The program does not start without it.
        - name: PEERCACHE_SECRET
          valueFrom:
            secretKeyRef: {name: users-cache, key: secret}
        # GOMEMLIMIT covers the program and the near caches, but not the stored entries, which are
        # outside the Go heap. Set it to the container's memory limit minus Config.MaxBytes, which
        # by default is a quarter of that limit, but at most 256 MiB.
        - name: GOMEMLIMIT
          value: 384MiB
        ports:
        - {name: http, containerPort: 8080}
        readinessProbe: # succeeds once the pod has synced its shards
          httpGet: {path: /ready, port: http}
          periodSeconds: 2
          timeoutSeconds: 5
        lifecycle:
          preStop:
            sleep: {seconds: 5} # wait for the service to stop routing requests to this pod
        resources:
          requests: {cpu: 250m, memory: 512Mi}
          limits: {memory: 512Mi}
---
# Evict one pod at a time, because any two pods may hold the only copies of a key.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: users
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: users}
