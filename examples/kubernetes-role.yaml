apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: cluster-reconciler
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, get, list, delete]
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [create, get]
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
