---
# Waits until a node that was drained runs nothing but the router. `swarmlet_witness` is asked.
- name: Wait until its tasks have ended
  ansible.builtin.command:
    argv:
      - swarmlet
      - node
      - ps
      - --format
      - "{% raw %}{{.Name}} {{.CurrentState}}{% endraw %}"
      - "{{ swarmlet_node.Swarm.NodeID }}"
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_left
  until: swarmlet_left.stdout is not search('(?m)^(?!swarmlet-router[.])[^ ]+ (Running|Starting|Ready|Preparing)')
  retries: "{{ swarmlet_patience_seconds | int // 2 }}"
  delay: 2
  changed_when: false
  when: not ansible_check_mode
