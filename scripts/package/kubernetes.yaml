# A Kvorum cluster that scales with its number of pods. Requires Kubernetes 1.28 or later.
#
#   kubectl create secret generic kvorum --from-literal=secret="$(openssl rand -hex 32)" \
#     --from-literal=password="$(openssl rand -hex 32)"
#   kubectl create configmap kvorum --from-env-file=kubernetes-programs.env      or -cache, -sharded
#   kubectl apply -f kubernetes.yaml
#   kubectl scale statefulset kvorum --replicas=5
#
# First set `image:` to your image (docker build -t NAME:TAG .), and review the lines marked "Choose".
# See docs/kubernetes.md for guarantees and troubleshooting.

# What holds unless the ConfigMap `kvorum` says otherwise. Clusters from before 0.4.0 have none, and
# depend on these values.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvorum-defaults
data:
  KVORUM_LAYOUT: spread
  KVORUM_MAXMEMORY: 50%
---
# The service for clients: any ready pod.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  selector: {app.kubernetes.io/name: kvorum}
  ports:
    - {name: redis, port: 6379}
---
# A DNS name for each pod. Nodes must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: kvorum-nodes
  labels: {app.kubernetes.io/name: kvorum}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvorum}
  ports:
    - {name: redis, port: 6379}
    - {name: peers, port: 16379}
---
# Evict one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
---
# The preStop hook may read the StatefulSet's replica count, and nothing else.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvorum
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvorum
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [kvorum]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvorum
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvorum}
subjects:
  - {kind: ServiceAccount, name: kvorum}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  labels: {app.kubernetes.io/name: kvorum}
spec:
  serviceName: kvorum-nodes
  # Deleting this line and applying the file leaves one pod. For the autoscaler, see docs/kubernetes.md.
  replicas: 3
  # A node becomes ready only after it has reached its peers, so pods must start in parallel.
  podManagementPolicy: Parallel
  # In a rolling update, give each node time to catch up before the next one restarts.
  minReadySeconds: 15
  # Pod ordinals are node ids: kvorum-1 is n1.
  ordinals: {start: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvorum}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8379"}
    spec:
      serviceAccountName: kvorum
      enableServiceLinks: false
      # Choose: the time that a removed node may take to move its data away, at about 100 GB an hour.
      terminationGracePeriodSeconds: 7200
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvorum}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvorum}
      containers:
        - name: kvorum
          # Without a tag it would always be pulled, even if it is loaded into kind or minikube.
          image: kvorum:0.4.0
          ports:
            - {name: redis, containerPort: 6379}
            - {name: peers, containerPort: 16379}
            - {name: admin, containerPort: 8379}
          # The later one prevails. It is not in this file, so no update changes the level or the layout.
          envFrom:
            - configMapRef: {name: kvorum-defaults}
            - configMapRef: {name: kvorum, optional: true}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: KVORUM_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: KVORUM_ANNOUNCE_HOST
              value: $(POD_NAME).kvorum-nodes.$(POD_NAMESPACE).svc
            # Spreads a key's replicas over zones. Before Kubernetes 1.35 this label is empty.
            - name: KVORUM_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # The initial members. Further pods join them.
            - name: KVORUM_MEMBERS
              value: >-
                1=kvorum-1.kvorum-nodes.$(POD_NAMESPACE).svc:6379,
                2=kvorum-2.kvorum-nodes.$(POD_NAMESPACE).svc:6379,
                3=kvorum-3.kvorum-nodes.$(POD_NAMESPACE).svc:6379
            # After scaling down and up again, a pod finds its old volume. It wipes it and rejoins.
            - name: KVORUM_REJOIN
              value: "yes"
            - name: KVORUM_SECRET
              valueFrom: {secretKeyRef: {name: kvorum, key: secret}}
            # The client password, if the Secret has one.
            - name: KVORUM_REQUIREPASS
              valueFrom: {secretKeyRef: {name: kvorum, key: password, optional: true}}
            # The console, and metrics for Prometheus and the autoscaler. No Service publishes this port.
            - name: KVORUM_ADMIN_PORT
              value: "8379"
            - name: KVORUM_ADMIN_BIND
              value: "0.0.0.0 -::"
            # Without this, a pod would start a thread for every core of its machine.
            - name: KVORUM_THREADS
              valueFrom: {resourceFieldRef: {resource: requests.cpu}}
          # Choose. KVORUM_MAXMEMORY is a share of this limit.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
          # A joining node does not answer until the cluster has admitted it.
          startupProbe:
            exec: {command: [kvorum, health]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
            terminationGracePeriodSeconds: 30
          livenessProbe:
            exec: {command: [kvorum, health]}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A hung node must not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          readinessProbe:
            exec: {command: [kvorum, health, --ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -ec
                  # Decommission the node only when the StatefulSet is scaled down. After a restart, an eviction
                  # or an update, it returns with its data.
                  - |
                    account=/var/run/secrets/kubernetes.io/serviceaccount
                    scale=$(curl --silent --show-error --fail --max-time 10 --retry 5 --retry-connrefused \
                      --cacert $account/ca.crt --oauth2-bearer "$(cat $account/token)" \
                      "https://kubernetes.default.svc/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/kvorum/scale?pretty=false")
                    replicas=$(echo "$scale" | sed -n 's/.*"spec":{"replicas":\([0-9]*\)}.*/\1/p')
                    # The three initial members are never removed, even if fewer pods run.
                    if [ "${replicas:-0}" -lt 3 ]; then exit 0; fi
                    if [ "$KVORUM_NODE_ID" -le "$replicas" ]; then
                      # A rolling update does not look at the other pods, and Kubernetes 1.32 ignores minReadySeconds
                      # for parallel pods. So wait, for at most five minutes, until all have been up for 15 seconds.
                      timeout 300 sh -c 'good=0; until [ $good = 6 ]; do
                        sleep 3
                        if kvorum status >/dev/null 2>&1; then good=$((good + 1)); else good=0; fi
                      done' || true
                      exit 0
                    fi
                    # The node stays a member until all its data has moved. Only an answer can show that.
                    until members=$(kvorum cluster status) && ! echo "$members" | grep -q "^n$KVORUM_NODE_ID .* holds "; do
                      # Rejected if the removal has begun or the topology cannot change now, so keep retrying.
                      kvorum cluster commit remove "n$KVORUM_NODE_ID" >/dev/null 2>&1 || true
                      sleep 2
                    done
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Choose. The write-ahead log needs up to 2.5 times the size of the data.
        resources: {requests: {storage: 20Gi}}
