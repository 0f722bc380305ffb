---
# site.yml does this before it installs the engine.
- name: Check the host, and put the release on a new one
  ansible.builtin.include_tasks: prepare.yml
  when: swarmlet_selected is not defined

- name: Install what the daemon calls
  ansible.builtin.include_role:
    name: packages
  vars:
    packages_wanted: "{{ swarmlet_packages }}"

- name: Open the firewall between the nodes
  ansible.builtin.include_tasks: firewall.yml
  when: swarmlet_firewall != 'none'

- name: Restart what has been changed, before the node is asked anything
  ansible.builtin.meta: flush_handlers

- name: Write the daemon's flags
  ansible.builtin.template:
    src: swarmlet.default.j2
    dest: /etc/default/swarmlet
    mode: "0644"

- name: Start the release of a new host
  ansible.builtin.include_tasks: activate.yml
  when: swarmlet_selected == ''

- name: Adjust the service of another host
  ansible.builtin.include_tasks: service.yml
  when: swarmlet_selected != ''
