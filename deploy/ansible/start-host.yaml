# Creates the cluster on this host, joins it, or applies changed settings. cluster.yaml imports these tasks.

- name: Create the cluster, or apply changed settings
  when: inventory_hostname in ironclad_members + [ironclad_seed]
  ansible.builtin.command:
    argv: "{{ ['ironclad', 'install'] + ironclad_flags | default([]) }}"
  register: install
  changed_when: install.stdout_lines | union(install.stderr_lines) | select('match', 'ironclad[a-z-]* is ready') | list | length > 0

- name: Join the cluster
  when: inventory_hostname not in ironclad_members + [ironclad_seed] and not ansible_check_mode
  vars:
    role_flags: "{{ ['--control-plane'] if 'control_plane' in group_names else [] }}"
    # Only tasks with no_log may use the whole token. Its ID, before the first dot, is no secret.
    token_id: "{{ invitation.stdout | regex_findall('--token ([^.]+)') | first }}"
    server: "{{ ironclad_server | default(invitation.stdout | regex_findall('--server ([^ ]+)') | first) }}"
    ca_hash: "{{ invitation.stdout | regex_findall('--ca-hash ([^ ]+)') | first }}"
  block:
    - name: Create a token for this host
      ansible.builtin.command:
        argv: "{{ ['ironclad', 'token', 'create', '--data-dir', '/var/lib/ironclad', '--ttl', '10m'] + role_flags }}"
      delegate_to: "{{ ironclad_seed }}"
      register: invitation
      failed_when: false
      no_log: true

    # no_log would hide the error too.
    - name: Report why there is no token
      when: invitation.rc | default(1) != 0
      ansible.builtin.fail:
        msg: "'ironclad token create' failed on {{ ironclad_seed }}: {{ invitation.stderr | default('') }}"

    - name: Hand over the token
      ansible.builtin.copy:
        content: "{{ invitation.stdout | regex_findall('--token ([^ ]+)') | first }}"
        dest: /run/ironclad-token
        mode: "0600"
      diff: false
      no_log: true

    - name: Join
      ansible.builtin.command:
        argv: >-
          {{ ['ironclad', 'install', '--server', server, '--ca-hash', ca_hash, '--token-file', '/run/ironclad-token']
             + role_flags + ironclad_flags | default([]) }}

  always:
    - name: Delete the token's file
      ansible.builtin.file:
        path: /run/ironclad-token
        state: absent

    - name: Delete the token
      when: invitation.rc | default(1) == 0
      ansible.builtin.command:
        argv: [ironclad, token, delete, --data-dir, /var/lib/ironclad, "{{ token_id }}"]
      delegate_to: "{{ ironclad_seed }}"
