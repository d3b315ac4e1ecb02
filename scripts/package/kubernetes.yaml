# A Kvorum cluster that grows and shrinks by its number of pods, for Kubernetes 1.28 and later.
#
#   kubectl create secret generic kvorum --from-literal=secret="$(openssl rand -hex 32)"
#   kubectl apply -f kubernetes.yaml
#   kubectl scale statefulset kvorum --replicas=5
#
# Before that, put the name of your image (docker build -t NAME .) where `image:` is, and look at the lines that
# say "choose". docs/operations.md, "In Kubernetes", tells what this promises, and what to do when something is wrong.

# For clients: any pod that is ready.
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
# A name for each pod. Nodes must find each other before they can be ready.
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
# Evictions take one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
---
# A pod that ends asks how many there are to be. It may read nothing else.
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
  replicas: 3
  # A node is ready when it has met others, so none can wait for the one before it.
  podManagementPolicy: Parallel
  # In an update the next node waits until the last one has been sent what it missed.
  minReadySeconds: 15
  # Pods have the numbers of their nodes: kvorum-1 is n1.
  ordinals: {start: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvorum}
    spec:
      serviceAccountName: kvorum
      enableServiceLinks: false
      # The longest that a node may take to give away what it holds: about 100 GB an hour. Choose.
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
          image: kvorum
          ports:
            - {name: redis, containerPort: 6379}
            - {name: peers, containerPort: 16379}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: KVORUM_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: KVORUM_ANNOUNCE_HOST
              value: $(POD_NAME).kvorum-nodes.$(POD_NAMESPACE).svc
            # The copies of a key lie in different zones. Kubernetes tells pods theirs from 1.35 on; before, this is empty.
            - name: KVORUM_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # Who founds the cluster. Later pods join it.
            - name: KVORUM_MEMBERS
              value: >-
                1=kvorum-1.kvorum-nodes.$(POD_NAMESPACE).svc:6379,
                2=kvorum-2.kvorum-nodes.$(POD_NAMESPACE).svc:6379,
                3=kvorum-3.kvorum-nodes.$(POD_NAMESPACE).svc:6379
            # A pod that comes back after it was scaled away finds its old volume.
            - name: KVORUM_REJOIN
              value: "yes"
            - name: KVORUM_SECRET
              valueFrom: {secretKeyRef: {name: kvorum, key: secret}}
            # The password of clients, if the secret has one.
            - name: KVORUM_REQUIREPASS
              valueFrom: {secretKeyRef: {name: kvorum, key: password, optional: true}}
            # All nodes share the work, and the keys of one command need a common {hash tag}. Programs written for
            # a single Redis need `together`: three pods then hold the keys, however many there are.
            - name: KVORUM_LAYOUT
              value: spread
            # Choose: half to three quarters of the memory below.
            - name: KVORUM_MAXMEMORY
              value: 1gb
          # Choose.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
          # A node that joins answers nobody until it is let in.
          startupProbe:
            exec: {command: [kvorum, health]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            exec: {command: [kvorum, health]}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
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
                  # Only a lower number of replicas takes a node out of the cluster. A restart, an eviction and an
                  # update leave that number as it is, and the node comes back with what it holds.
                  - |
                    account=/var/run/secrets/kubernetes.io/serviceaccount
                    scale=$(curl --silent --show-error --fail --max-time 10 --retry 5 --retry-connrefused \
                      --cacert $account/ca.crt --oauth2-bearer "$(cat $account/token)" \
                      "https://kubernetes.default.svc/apis/apps/v1/namespaces/$POD_NAMESPACE/statefulsets/kvorum/scale?pretty=false")
                    replicas=$(echo "$scale" | sed -n 's/.*"spec":{"replicas":\([0-9]*\)}.*/\1/p')
                    # The three founders stay members, also while fewer pods run.
                    if [ "${replicas:-0}" -lt 3 ] || [ "$KVORUM_NODE_ID" -le "$replicas" ]; then exit 0; fi
                    # It gives away all that it holds. Until then it is a member.
                    while kvorum cluster status | grep "^n$KVORUM_NODE_ID .* holds " >/dev/null; do
                      # Refused once it has begun, and while the cluster cannot change: so it is asked again.
                      kvorum cluster commit remove "n$KVORUM_NODE_ID" >/dev/null 2>&1 || true
                      sleep 2
                    done
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Choose. The log needs up to two and a half times the size of the data.
        resources: {requests: {storage: 20Gi}}
