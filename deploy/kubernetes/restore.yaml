# Restores the newest backup of the first node into a new volume for that node.
# Set the image of ikada-cp and the claim's size first. docs/kubernetes/recovery.md has the other steps.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-ikada-control-plane-0}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: ikada-restore}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      initContainers:
      - name: choose
        image: busybox:1.37
        command: [/bin/sh, -c, 'cp -v "$(ls -t /backups/*.ikada | head -1)" /tmp/backup.ikada']
        volumeMounts: [{name: backups, mountPath: /backups, readOnly: true}, {name: tmp, mountPath: /tmp}]
      containers:
      - name: restore
        image: ikada-cp:VERSION
        command: [ikadactl, cluster, snapshot, restore, /tmp/backup.ikada, --data-dir=/var/lib/ikada-cp/data]
        volumeMounts: [{name: data, mountPath: /var/lib/ikada-cp}, {name: tmp, mountPath: /tmp}]
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: data-ikada-control-plane-0}}
      - {name: backups, persistentVolumeClaim: {claimName: backups-ikada-control-plane-0}}
      - {name: tmp, emptyDir: {}}
