---
# Containers stop with their engine: one host after the other.
- name: Restart Docker
  ansible.builtin.service:
    name: docker
    state: restarted
  throttle: 1
  # A dry run has not installed what it would restart.
  when: docker_program.rc == 0 or not ansible_check_mode
