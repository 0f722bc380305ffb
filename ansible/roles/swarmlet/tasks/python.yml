---
# Fails, and changes nothing, on a host whose Python cannot run Swarmlet.
- name: Ask Python for its version
  ansible.builtin.command:
    argv: ["{{ swarmlet_python }}", -c, "import platform; print(platform.python_version())"]
  register: swarmlet_python_version
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that it is new enough
  ansible.builtin.assert:
    that: swarmlet_python_version.rc == 0 and swarmlet_python_version.stdout is version('3.11', '>=')
    quiet: true
    fail_msg: >-
      Swarmlet needs Python 3.11 or newer, but {{ swarmlet_python }} on {{ inventory_hostname }}
      {{ 'is ' ~ swarmlet_python_version.stdout if swarmlet_python_version.rc == 0 else 'cannot be run' }}.
      Install a newer one, and name it with swarmlet_python.

# For the system's own Python, the role installs that package.
- name: Check that it can make environments
  ansible.builtin.command:
    argv:
      - "{{ swarmlet_python }}"
      - -c
      - >-
        import importlib.util, sys;
        importlib.util.find_spec('ensurepip') or sys.exit('Install the package python%d.%d-venv.' % sys.version_info[:2])
  changed_when: false
  check_mode: false
  when: swarmlet_python | basename != 'python3'
