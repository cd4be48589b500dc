# Runs `ikadactl cluster recover` on the volume of a stopped member. docs/kubernetes/recovery.md has the steps,
# which replace IMAGE, MEMBER and FLAG.
apiVersion: batch/v1
kind: Job
metadata: {name: ikada-recover}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: recover
        image: IMAGE
        command: [ikadactl, cluster, recover, --data-dir=/var/lib/ikada-cp/data, FLAG]
        securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        volumeMounts: [{name: data, mountPath: /var/lib/ikada-cp}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: data-MEMBER}}
