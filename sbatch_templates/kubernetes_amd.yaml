# A pod template for Kubernetes nodes with eight AMD GPUs, without root.
# It passes the Pod Security level `restricted`. See `slurm-ft docs kubernetes`.
#
#   slurm-ft submit --cluster kubernetes --pod-template kubernetes_amd.yaml --image IMAGE --volume runs:/runs \
#       --replicas 4 --min-replicas 3 --gpus-per-node 8 -- python train.py
apiVersion: v1
kind: Pod
metadata:
  labels:
    # kueue.x-k8s.io/queue-name: QUEUE            # with Kueue. Also pass --timeout launch=24h, for the wait in its queue
  annotations:
    # k8s.v1.cni.cncf.io/networks: NETWORK        # the RDMA networks, with Multus
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000                                 # gives this user the volume
    fsGroupChangePolicy: OnRootMismatch           # otherwise every new pod first changes the mode of every file
    # supplementalGroups: [44, 110]               # the groups that own /dev/kfd and /dev/dri/renderD* on your nodes
    seccompProfile: {type: RuntimeDefault}
  tolerations:
  - {key: amd.com/gpu, operator: Exists, effect: NoSchedule}
  containers:
  - name: slurm-ft
    workingDir: /runs                             # on the volume, so that output to a relative path outlasts the pod
    env:
    - {name: USER, value: trainer}                # torch needs a name, and the image may have no user 1000
    - {name: HOME, value: /tmp}                   # for the caches of libraries
    resources:                                    # --cpus-per-node and --mem replace these; --gpus-per-node adds the GPUs
      requests:
        cpu: 64
        memory: 1Ti
      limits:
        cpu: 64
        memory: 1Ti
        # amd.com/nic: 8                          # the RDMA cards, under your device plugin's name for them
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
