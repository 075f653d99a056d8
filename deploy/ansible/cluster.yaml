# Builds a cluster from the groups control_plane and workers, or adds the hosts that are not in it yet.
# See docs/operations/ansible-and-cloud-init.md.

- name: Find the cluster and install the package
  hosts: control_plane:workers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the inventory
      ansible.builtin.assert:
        that:
          - groups.control_plane | default([]) | length > 0
          - "'control_plane' not in group_names or 'workers' not in group_names"
          - ironclad_url is defined
        fail_msg: Set ironclad_url, put at least one host into control_plane, and put no host into both groups.
        quiet: true

    # This also asks the control-plane hosts that --limit leaves out.
    - name: Look for existing members
      ansible.builtin.find:
        paths: /var/lib/ironclad
        patterns: [admin.kubeconfig, member.json, cluster-id]
      loop: "{{ groups.control_plane | union(ansible_play_hosts) }}"
      delegate_to: "{{ item }}"
      register: state
      run_once: true

    - name: Note the members
      ansible.builtin.set_fact:
        ironclad_members: "{{ state.results | selectattr('matched') | map(attribute='item') | list }}"

    - name: Choose the host that issues the tokens
      ansible.builtin.set_fact:
        ironclad_seed: "{{ (groups.control_plane | select('in', ironclad_members) | list + groups.control_plane) | first }}"

    - name: Check that a new cluster would not replace a lost one
      ansible.builtin.assert:
        that: ironclad_seed in ironclad_members or (not ironclad_members and ironclad_seed in ansible_play_hosts)
        fail_msg: >-
          No control-plane host has a cluster. If workers have joined one, restore its backup first.
          To create a cluster, include {{ ironclad_seed }} in --limit.
        quiet: true
      run_once: true

    - name: Look for the package
      ansible.builtin.stat:
        path: /usr/bin/ironclad
        get_checksum: false
      register: binary

    - name: Install the package
      when: not binary.stat.exists and not ansible_check_mode
      block:
        - name: Download install.sh
          ansible.builtin.get_url:
            url: "{{ ironclad_url }}/{{ ironclad_version ~ '/' if ironclad_version is defined else '' }}install.sh"
            checksum: "{{ ironclad_install_sh_checksum | default(omit) }}"
            dest: /run/ironclad-install.sh
            mode: "0700"
            force: true

        - name: Run install.sh, which verifies the release's signature
          ansible.builtin.command:
            argv: [sh, /run/ironclad-install.sh, --url, "{{ ironclad_url }}"]

    - name: Write the settings
      when: ironclad_config is defined
      block:
        - name: Create /etc/ironclad
          ansible.builtin.file:
            path: /etc/ironclad
            state: directory

        # The settings can have the passwords of registries and of the backup bucket.
        - name: Write ironclad.toml
          ansible.builtin.copy:
            content: "{{ ironclad_config }}"
            dest: /etc/ironclad/ironclad.toml
            mode: "0600"
          diff: false
          no_log: true

- name: Start the control plane, one host at a time
  hosts: control_plane
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - ansible.builtin.import_tasks: start-host.yaml

- name: Start the workers
  hosts: workers
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 5
  tasks:
    - ansible.builtin.import_tasks: start-host.yaml
