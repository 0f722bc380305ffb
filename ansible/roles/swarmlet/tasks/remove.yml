---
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
  when: swarmlet_info.rc == 0 and swarmlet_node.Swarm.LocalNodeState != 'inactive'
  vars:
    swarmlet_node: "{{ swarmlet_info.stdout | from_json }}"
    swarmlet_staying: "{{ groups['managers'] | difference(ansible_play_hosts_all) }}"
    # Nobody stays when the whole swarm goes, but Ansible wants a host also of a task that it skips.
    swarmlet_witness: >-
      {{ (swarmlet_staying | intersect(swarmlet_answering) or swarmlet_staying) | first | default(inventory_hostname) }}
  block:
    - name: Have the others go on without it
      when: swarmlet_staying != []
      block:
        - name: Move its tasks elsewhere
          ansible.builtin.command: "swarmlet node update --availability drain {{ swarmlet_node.Swarm.NodeID }}"
          delegate_to: "{{ swarmlet_witness }}"
          changed_when: true

        - name: Wait until nothing runs there
          ansible.builtin.include_tasks: empty.yml

        - name: Demote it
          ansible.builtin.command: "swarmlet node demote {{ swarmlet_node.Swarm.NodeID }}"
          delegate_to: "{{ swarmlet_witness }}"
          changed_when: true
          when: swarmlet_node.Swarm.ControlAvailable

    - name: Leave the swarm
      ansible.builtin.command: swarmlet swarm leave --force
      changed_when: true

    - name: Have the others forget it
      ansible.builtin.command: "swarmlet node rm --force {{ swarmlet_node.Swarm.NodeID }}"
      delegate_to: "{{ swarmlet_witness }}"
      changed_when: true
      when: swarmlet_staying != []

- name: See whether the release uninstalls itself
  ansible.builtin.include_tasks: installer.yml

- name: Remove the service
  ansible.builtin.command:
    argv: ["{{ swarmlet_program }}", system, uninstall, --force]
  changed_when: true
  when: swarmlet_installer.rc == 0

- name: Stop the daemon of an earlier release
  ansible.builtin.service:
    name: swarmlet
    state: stopped
    enabled: false
  when: swarmlet_installer.rc != 0 and swarmlet_info.rc == 0

- name: Find its man pages
  ansible.builtin.find:
    paths: /usr/local/share/man/man1
    patterns: "swarmlet*.1"
  register: swarmlet_pages

# In one command: a loop over more than a hundred would take minutes.
- name: Remove them
  ansible.builtin.command:
    argv: "{{ ['rm', '-f', '--'] + swarmlet_pages.files | map(attribute='path') | list }}"
  changed_when: true
  when: swarmlet_pages.files != []

- name: Remove its files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ swarmlet_files }}"
