#!/bin/bash
# Runs machine1.sh, machine2.sh and machine3.sh of the working directory on three machines behind NAT.
# test_internet_guide.py starts it in namespaces of its own, which end with it.
#
# Each machine has the address 172.17.0.2, as a container has. Its router has the public address 198.51.100.N, and
# forwards port 41022 to SSH. Router 1 also forwards one UDP port. A stranger has the address 198.51.100.254.
set -eu
mount -t tmpfs tmpfs /run
[ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf # torch would wait for a name server
ip link set lo up
ip link add internet type bridge
ip address add 198.51.100.254/24 dev internet
ip link set internet up

for n in 1 2 3; do
  ip netns add router$n
  ip netns add machine$n
  ip link add line$n type veth peer name outside netns router$n
  ip link set line$n master internet up
  ip -n router$n -batch - <<EOF
link add inside type veth peer name eth0 netns machine$n
address add 198.51.100.$n/24 dev outside
address add 172.17.0.1/24 dev inside
link set outside up
link set inside up
EOF
  ip -n machine$n -batch - <<EOF
address add 172.17.0.2/24 dev eth0
link set lo up
link set eth0 up
route add default via 172.17.0.1
EOF
  ip netns exec router$n sysctl -qw net.ipv4.ip_forward=1
  ip netns exec router$n nft "add table ip nat
    add chain ip nat in { type nat hook prerouting priority -100; }
    add chain ip nat out { type nat hook postrouting priority 100; }
    add rule ip nat out oifname outside masquerade
    add rule ip nat in iifname outside tcp dport 41022 dnat to 172.17.0.2:22"
done
ip netns exec router1 nft add rule ip nat in iifname outside udp dport 51820 dnat to 172.17.0.2

# The stranger holds a store on a public address, for the check of a machine without a tunnel.
python -c "
import signal
from relaxc.cli import reachability
store = reachability.listen('0.0.0.0', 29500), reachability.serve('0.0.0.0', 29500)
open('stranger', 'w').close()
signal.pause()" &

for n in 1 2 3; do
  ip netns exec machine$n unshare --mount bash -euc "
    mount -t tmpfs tmpfs /run
    [ ! -e /etc/wireguard ] || mount -t tmpfs tmpfs /etc/wireguard
    N=$n PUBLIC=198.51.100.1
    source machine$n.sh" >machine$n.log 2>&1 &
  machines+=($!)
done
for _ in 1 2 3; do
  wait -n "${machines[@]}" || [ $? = 127 ] # 127: this machine had ended before the call
done
