---
swarmlet_checkout: "{{ role_path | dirname | dirname | dirname }}"
swarmlet_program: "{{ swarmlet_directory }}/current/bin/swarmlet"

# What nodes open to each other; published ports come on top. ESP is for encrypted networks, whose packets
# pass the firewall again when they are decrypted: to UDP 4793, which the daemon guards against others.
# The range leads to tasks that run as programs.
swarmlet_ports:
  - {port: "2377", protocol: tcp}
  - {port: "2378", protocol: tcp}
  - {port: "{{ swarmlet_data_path_port }}", protocol: udp}
  - {port: "4793", protocol: udp}
  - {protocol: esp}
  - {port: "23000-23999", protocol: tcp}
  - {port: "23000-23999", protocol: udp}

# Addresses of all nodes of the inventory, this one too, and those of their data paths. That of an interface is
# in its host's facts.
swarmlet_nodes: "{{ groups['managers'] | default([]) + groups['workers'] | default([]) }}"
swarmlet_data_paths: >-
  {% for name in swarmlet_nodes if hostvars[name].swarmlet_data_path_addr | default('') %}
  {% set given = hostvars[name].swarmlet_data_path_addr %}
  {{ given if given is match('[0-9.]+$')
     else hostvars[name].ansible_facts[given | replace('-', '_')].ipv4.address | default('') }}
  {% endfor %}
swarmlet_peers: >-
  {{ (swarmlet_nodes | map('extract', hostvars) | map(attribute='swarmlet_address') | list
      + (swarmlet_data_paths or '').split()) | unique | list }}

# A run has no facts of the hosts that it leaves out or cannot reach. If a data path is therefore unknown, whoever
# firewalld has admitted stays admitted.
swarmlet_kept_peers: >-
  {{ [] if (swarmlet_data_paths or '').split() | length
           == swarmlet_nodes | map('extract', hostvars, 'swarmlet_data_path_addr') | map('default', '') | select | list | length
     else swarmlet_policy.content | default('') | b64decode | regex_findall('source address="([^"]+)"') }}

# Who is asked of this node while its own daemon may be away.
swarmlet_witness: "{{ swarmlet_answering | reject('equalto', inventory_hostname) | first | default(inventory_hostname) }}"

# What `remove` takes away, besides man pages. Most of it is left only by release 0.1, which has no `uninstall`.
swarmlet_files:
  - "{{ swarmlet_directory }}"
  - /var/lib/swarmlet
  - /etc/default/swarmlet
  - /etc/docker/plugins/swarmlet-ipam.json
  - /etc/firewalld/policies/swarmlet.xml
  - /etc/init.d/swarmlet
  - /etc/modules-load.d/swarmlet.conf
  - /etc/sysctl.d/60-swarmlet.conf
  - /etc/systemd/system/swarmlet.service
  - /etc/tmpfiles.d/swarmlet.conf
  - /usr/local/bin/swarmlet
  - /usr/local/share/bash-completion/completions/swarmlet
  - /usr/local/share/fish/vendor_completions.d/swarmlet.fish
  - /usr/local/share/zsh/site-functions/_swarmlet
