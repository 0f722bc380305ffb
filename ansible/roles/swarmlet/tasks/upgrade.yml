---
# One node: drained, switched to `swarmlet_release`, back as it was. A label remembers how it was, so that
# a run that was interrupted can be repeated.
- name: Read what the swarm knows of the node
  ansible.builtin.include_tasks: inspect.yml

- name: See which services are whole
  ansible.builtin.command: &services
    argv: [swarmlet, service, ls, --format, "{% raw %}{{.Name}} {{.Replicas}}{% endraw %}"]
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_before
  changed_when: false
  check_mode: false

- name: See what runs on the node
  ansible.builtin.command:
    argv:
      - swarmlet
      - node
      - ps
      - --format
      - "{% raw %}{{.Name}} {{.CurrentState}}{% endraw %}"
      - "{{ swarmlet_node.Swarm.NodeID }}"
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_tasks
  changed_when: false
  check_mode: false

# A drain would interrupt such a service, while its tasks outlive the restart of the daemon.
- name: Drain only if no service has all its running tasks on the node
  ansible.builtin.set_fact:
    swarmlet_is_drained: "{{ swarmlet_drain | bool and 'only here' not in swarmlet_places }}"
  vars:
    swarmlet_task: '(?m)^(?!swarmlet-router[.])(\S+)[.]\w+ Running'
    swarmlet_service: '(?m)^(\S+) (\d+)/'
    swarmlet_here: "{{ swarmlet_tasks.stdout | regex_findall(swarmlet_task) }}"
    swarmlet_places: >-
      {% for name, running in swarmlet_before.stdout | regex_findall(swarmlet_service) if name in swarmlet_here %}
      {{ 'only here' if swarmlet_here.count(name) >= running | int else 'elsewhere too' }}
      {% else %}
      nothing
      {% endfor %}

- name: Move the node's tasks elsewhere
  when: swarmlet_is_drained
  block:
    - name: Drain the node
      ansible.builtin.command:
        argv:
          - swarmlet
          - node
          - update
          - --availability=drain
          - "--label-add={{ swarmlet_upgrade_label }}={{ swarmlet_known.Spec.Availability }}"
          - "{{ swarmlet_node.Swarm.NodeID }}"
      delegate_to: "{{ swarmlet_witness }}"
      changed_when: true
      when: swarmlet_upgrade_label not in swarmlet_known.Spec.Labels | default({}, true)

    - name: Wait until nothing runs there
      ansible.builtin.include_tasks: empty.yml

- name: Choose the new release
  ansible.builtin.include_tasks: switch.yml

- name: Restart the daemon
  ansible.builtin.include_tasks: service.yml

- name: Wait until the node is back
  ansible.builtin.command:
    argv: [swarmlet, node, inspect, --format, "{{ swarmlet_state }}", "{{ swarmlet_node.Swarm.NodeID }}"]
  vars:
    swarmlet_state: "{% raw %}{{.Status.State}} {{with .ManagerStatus}}{{.Reachability}}{{end}}{% endraw %}"
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_back
  until: swarmlet_back.stdout | trim == ('ready reachable' if swarmlet_node.Swarm.ControlAvailable else 'ready')
  retries: "{{ swarmlet_patience_seconds // 2 }}"
  delay: 2
  changed_when: false
  when: not ansible_check_mode

- name: Let it have tasks again
  ansible.builtin.command:
    argv:
      - swarmlet
      - node
      - update
      - "--availability={{ swarmlet_known.Spec.Labels[swarmlet_upgrade_label] | default(swarmlet_known.Spec.Availability) }}"
      - "--label-rm={{ swarmlet_upgrade_label }}"
      - "{{ swarmlet_node.Swarm.NodeID }}"
  delegate_to: "{{ swarmlet_witness }}"
  changed_when: true
  when: swarmlet_is_drained or swarmlet_upgrade_label in swarmlet_known.Spec.Labels | default({}, true)

- name: Wait until the services that were whole are whole again
  ansible.builtin.command: *services
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_after
  until: swarmlet_before.stdout | regex_findall(swarmlet_whole) | difference(swarmlet_after.stdout | regex_findall(swarmlet_whole)) == []
  vars:
    swarmlet_whole: '(?m)^(\S+) (?:(\d+)/\2)\b'
  retries: "{{ swarmlet_patience_seconds // 2 }}"
  delay: 2
  changed_when: false
  when: not ansible_check_mode

- name: Find releases that were there before the last one
  ansible.builtin.find:
    paths: "{{ swarmlet_directory }}/releases"
    file_type: directory
    excludes: ["{{ swarmlet_release }}", "{{ swarmlet_current.stat.lnk_source | basename }}"]
  register: swarmlet_old

- name: Remove them
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: absent
  loop: "{{ swarmlet_old.files }}"
  loop_control:
    label: "{{ item.path | basename }}"
