# Scales the number of pods by memory use. Requires kubernetes.yaml and metrics-server.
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
    - type: Resource
      resource:
        name: memory
        # Kubernetes acts 10 % above the target: at 44 % of a pod's request, or 88 % of KVORUM_MAXMEMORY. It
        # counts cached file pages too, so reading values from disk can add pods. To scale by data alone,
        # use fullest_memory_perc of INFO as an external metric.
        target: {type: Utilization, averageUtilization: 40}
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 900}
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies:
        - {type: Pods, value: 1, periodSeconds: 1800}
