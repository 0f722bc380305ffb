"""A lab of virtual machines, run by QEMU without root: `swarmlet lab up --vms`.

The lab only makes machines. `swarm init HOST` and `node add` install Swarmlet on them, as on any server.
Each machine has two interfaces: QEMU's user network, which leads out and takes the lab's ssh, and a
link to the lab's switch, on which the nodes talk to each other.

    qemu        which QEMU and accelerator this host has, and their command lines
    monitor     commands to a running QEMU
    download    the cloud image: fetched, checked and cached
    disks       overlays, and the cached disk with Swarmlet installed
    seed        what cloud-init is told, and the keys for ssh
    resources   whether the host has the memory, the disk and the ports
    switch      the network between the machines
    machine     one machine: boots it, and runs commands there
    cluster     the lab's operations on its machines
    ports       which port of the host leads to a published port
    forwarder   the process that brings sockets and ports to the host, and sets the machines' clocks
    create      `lab up --vms`
    demo        `lab demo --vms`
"""
