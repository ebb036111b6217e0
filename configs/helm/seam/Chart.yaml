apiVersion: v2
name: seam
description: An OpenAI-compatible gateway for vLLM and SGLang fleets
type: application
version: 0.9.0
appVersion: "0.9.0"
# Native sidecar containers are on by default from 1.29.
kubeVersion: ">=1.29.0-0"
keywords: [inference, gateway, vllm, sglang]
