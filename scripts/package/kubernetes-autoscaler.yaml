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
        # 45 % of a pod's memory request is 90 % of KVORUM_MAXMEMORY. A target above KVORUM_MAXMEMORY
        # would never be reached.
        target: {type: Utilization, averageUtilization: 45}
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 300
      policies:
        - {type: Pods, value: 1, periodSeconds: 900}
    scaleDown:
      stabilizationWindowSeconds: 3600
      policies:
        - {type: Pods, value: 1, periodSeconds: 1800}
