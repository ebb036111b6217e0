# The test image, and requests that fit a small node.
image: {repository: localhost/seam, tag: test}
gateway:
  threads: 2
  resources: {requests: {cpu: 10m, memory: 32Mi}}
agents:
  resources: {requests: {cpu: 10m, memory: 32Mi}}
