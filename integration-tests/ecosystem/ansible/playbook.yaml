# Uses the main modules of kubernetes.core. The variables `name_suffix` and `scratch` come from test.sh.
- hosts: localhost
  gather_facts: false
  module_defaults:
    group/kubernetes.core.k8s: {namespace: default}
  vars:
    app: "shell-{{ name_suffix }}"
    pod: "{{ pods.resources[0].metadata.name }}"
    deployment:
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: "{{ app }}"}
      spec:
        selector:
          matchLabels: {app: "{{ app }}"}
        template:
          metadata:
            labels: {app: "{{ app }}"}
          spec:
            terminationGracePeriodSeconds: 1
            containers: [{name: shell, image: "ecosystem/shell:1", args: [-c, "echo started; sleep 3600"]}]
  tasks:
    - name: Apply a Deployment
      kubernetes.core.k8s: {definition: "{{ deployment }}", apply: true, wait: true, wait_sleep: 1}

    - name: Apply it again, which changes nothing
      kubernetes.core.k8s: {definition: "{{ deployment }}", apply: true}
      register: result
      failed_when: result.changed

    - name: Find its pod
      kubernetes.core.k8s_info: {kind: Pod, label_selectors: ["app={{ app }}"]}
      register: pods

    - name: Read the log
      kubernetes.core.k8s_log: {name: "{{ pod }}"}
      register: result
      failed_when: result.log_lines[0] != "started"

    - name: Run a command that fails
      kubernetes.core.k8s_exec: {pod: "{{ pod }}", command: "sh -c 'echo out; echo err >&2; exit 3'"}
      register: result
      failed_when: '[result.rc, result.stdout_lines, result.stderr_lines] != [3, ["out"], ["err"]]'

    - name: Copy a file to the pod
      kubernetes.core.k8s_cp: {pod: "{{ pod }}", local_path: "{{ scratch }}/sent", remote_path: /tmp/file}

    - name: Copy it back
      kubernetes.core.k8s_cp: {pod: "{{ pod }}", local_path: "{{ scratch }}/{{ name_suffix }}", remote_path: /tmp/file, state: from_pod}

    - name: Scale the Deployment
      kubernetes.core.k8s_scale: {api_version: apps/v1, kind: Deployment, name: "{{ app }}", replicas: 2, wait_timeout: 120, wait_sleep: 1}
      register: result
      failed_when: result.result.status.readyReplicas != 2

    - name: Delete it
      kubernetes.core.k8s: {definition: "{{ deployment }}", state: absent, wait: true, wait_sleep: 1}
