type: MeshLoadBalancingStrategy
mesh: default
name: golden
spec:
  to:
  - targetRef: {kind: MeshService, name: stock}
    default:
      loadBalancer: {type: RingHash, ringHash: {minRingSize: 128}}
      hashPolicies: [{type: Header, header: {name: x-cart}}]
