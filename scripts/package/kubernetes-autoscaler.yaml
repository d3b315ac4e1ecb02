# Scales the number of pods by the memory that their data takes. Requires kubernetes.yaml in the
# layout `spread`, Prometheus and an adapter for custom metrics: see docs/kubernetes.md, which also says
# how to remove `replicas` from a running StatefulSet without stopping its pods.
#
# Data is spread evenly, so the average is close to the fullest node. Each step rebalances data, so
# scaling is infrequent, and scaling down is slow.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: kvorum
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: kvorum}
  minReplicas: 3
  # Choose: the largest cluster that you want to pay for.
  maxReplicas: 9
  metrics:
    # The node's own figure. Kubernetes's counts cached file pages, which grow with every read from disk.
    - type: Pods
      pods:
        metric: {name: kvorum_memory_used_bytes}
        # Choose: at most two thirds of KVORUM_MAXMEMORY. Kubernetes acts 10 % above the target, which must
        # be before values move to disk, which stops the figure from growing.
        target: {type: AverageValue, averageValue: 680Mi}
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 900}
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies:
        - {type: Pods, value: 1, periodSeconds: 1800}
