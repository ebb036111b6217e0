# The test image, and requests that fit a small node.
image: {repository: localhost/seam, tag: test}
gateway:
  threads: 2
  resources: {requests: {cpu: 200m, memory: 32Mi}}
agents:
  resources: {requests: {cpu: 50m, memory: 32Mi}}
  # In a debug build, bulk probes would take much of the node's CPU.
  config: {probe: {bulk: 0B}}
