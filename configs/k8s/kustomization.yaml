# Seam with vLLM's prefill and decode engines: kubectl apply -k FOLDER. mesh.yaml says what else it takes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - mesh.yaml
  - prefill.yaml
  - decode.yaml
  - gateway.yaml
images:
  # Yours, in a registry that the nodes can pull from.
  - name: seam
    newName: seam
    newTag: latest
  # Any that has NIXL and python3. Engines of unlike versions are never paired.
  - name: vllm/vllm-openai
    newTag: v0.32.0
