---
# Removes this node. `swarmlet_remaining` are the hosts that stay.
- name: Read the membership that the node has saved
  ansible.builtin.command: cat /var/lib/swarmlet/node.json
  register: swarmlet_saved
  changed_when: false
  check_mode: false
  failed_when: false

# Only the daemon can end its tasks. If it does not start, the others still forget the node.
- name: Start the daemon of a member
  ansible.builtin.service:
    name: swarmlet
    state: started
  failed_when: false
  when: swarmlet_saved.rc == 0

- name: Ask the daemon what it is
  ansible.builtin.command: swarmlet system info --format json
  register: swarmlet_info
  changed_when: false
  check_mode: false
  # It may be gone already.
  failed_when: false

- name: Find the managers that answer
  ansible.builtin.include_tasks: seed.yml

- name: Take the node out of its swarm
  when: swarmlet_node.Swarm.NodeID != ''
  vars:
    swarmlet_stopped:
      Swarm:
        LocalNodeState: stopped
        NodeID: "{{ swarmlet_saved.stdout | regex_findall('\"node_id\": \"([^\"]+)') | first | default('') }}"
    swarmlet_node: "{{ swarmlet_info.stdout | from_json if swarmlet_info.rc == 0 else swarmlet_stopped }}"
    swarmlet_staying: "{{ groups['managers'] | intersect(swarmlet_remaining) }}"
    # Nobody stays when the whole swarm goes, but Ansible wants a host also of a task that it skips.
    swarmlet_witness: >-
      {{ (swarmlet_answering | select('in', swarmlet_staying) | list or swarmlet_staying) | first | default(inventory_hostname) }}
  block:
    - name: List the nodes that the others know
      ansible.builtin.command: swarmlet node ls --quiet
      delegate_to: "{{ swarmlet_witness }}"
      register: swarmlet_known
      changed_when: false
      check_mode: false
      when: swarmlet_staying != []

    - name: Have the others go on without it
      when: &is_known swarmlet_node.Swarm.NodeID in swarmlet_known.stdout_lines | default([])
      block:
        - name: Move its tasks elsewhere
          ansible.builtin.command: "swarmlet node update --availability drain {{ swarmlet_node.Swarm.NodeID }}"
          delegate_to: "{{ swarmlet_witness }}"
          changed_when: true

        - name: Wait until nothing runs there
          ansible.builtin.include_tasks: empty.yml
          when: swarmlet_node.Swarm.LocalNodeState == 'active'

        # A stopped or locked daemon does not tell its role, and this does nothing to a worker.
        - name: Demote it
          ansible.builtin.command: "swarmlet node demote {{ swarmlet_node.Swarm.NodeID }}"
          delegate_to: "{{ swarmlet_witness }}"
          changed_when: true

    # The managers that stay are in another swarm, as one from a trial, so they cannot take this one over.
    - name: Protect a swarm that the others do not know
      when:
        - swarmlet_staying != []
        - swarmlet_node.Swarm.ControlAvailable | default(false)
        - swarmlet_node.Swarm.NodeID not in swarmlet_known.stdout_lines
      block:
        - name: List the nodes of its own swarm
          ansible.builtin.command: swarmlet node ls --quiet
          register: swarmlet_own_nodes
          changed_when: false
          check_mode: false
          # A manager that the others have replaced has no leader.
          failed_when: false

        - name: Be sure that it is alone there
          ansible.builtin.assert:
            that: swarmlet_own_nodes.rc != 0 or swarmlet_own_nodes.stdout_lines | length == 1
            quiet: true
            fail_msg: >-
              {{ inventory_hostname }} is not in the swarm of {{ swarmlet_witness }}, and the other nodes of its own swarm
              would be left without a manager of the inventory. List another manager of that swarm first under
              "managers". To give that swarm up, run "swarmlet swarm leave --force" on {{ inventory_hostname }}.

    - name: Leave the swarm
      ansible.builtin.command: swarmlet swarm leave --force
      changed_when: true
      when: swarmlet_info.rc == 0

    - name: Have the others forget it
      ansible.builtin.command: "swarmlet node rm --force {{ swarmlet_node.Swarm.NodeID }}"
      delegate_to: "{{ swarmlet_witness }}"
      register: swarmlet_forgotten
      until: swarmlet_forgotten.stderr | default('') is not search('member of the raft cluster')
      retries: "{{ swarmlet_patience_seconds | int // 2 }}"
      delay: 2
      changed_when: true
      when: *is_known

- name: Delete the node's ufw rules
  ansible.builtin.include_tasks: close_ufw.yml
  loop: "{{ [inventory_hostname] + swarmlet_remaining }}"
  loop_control:
    loop_var: swarmlet_ufw_host
  when: swarmlet_firewall in ['auto', 'ufw']

- name: See whether the release starts, and uninstalls itself
  ansible.builtin.command:
    argv: ["{{ swarmlet_program }}", system, uninstall, --help]
  register: swarmlet_installer
  changed_when: false
  failed_when: false
  check_mode: false

- name: Get a release that does
  when: swarmlet_installer.rc != 0
  block:
    - name: Check the host
      ansible.builtin.include_tasks: check.yml

    - name: Put the checkout's release beside an installation that is damaged, or elsewhere
      ansible.builtin.include_tasks: release.yml
      vars:
        swarmlet_recipients: ["{{ inventory_hostname }}"]
      when: swarmlet_selected != '' or swarmlet_is_installed

- name: Remove the service
  ansible.builtin.command:
    argv:
      - "{{ swarmlet_program if swarmlet_installer.rc == 0 else swarmlet_directory ~ '/releases/' ~ swarmlet_release ~ '/bin/swarmlet' }}"
      - system
      - uninstall
      - --force
  changed_when: true
  when: swarmlet_installer.rc == 0 or swarmlet_release is defined

- name: Remove its files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ swarmlet_files }}"
