#!/bin/bash
# Runs a Slurm controller and the nodes n1 and n2, each with its own network and host name, until its input ends.
# It must be the first process of new PID, network, mount and UTS namespaces, which take everything with them.
# Usage: slurm_cluster.sh FOLDER, with SLURM_CONF=FOLDER/slurm.conf
set -eu
cd "$1"
mount -t tmpfs tmpfs /run  # for the sockets of munge and of the job steps, whose paths must be short
mkdir /run/{munge,n1,n2} state

for address in 10.213.0.10:controller 10.213.0.1:n1 10.213.0.2:n2; do
  printf '%s %s\n::ffff:%s %s\n' "${address%:*}" "${address#*:}" "${address%:*}" "${address#*:}"
done | cat /etc/hosts - > hosts
mount --bind hosts /etc/hosts

cat > slurm.conf <<CONF
ClusterName=test
SlurmctldHost=controller
SlurmUser=root
# A requeued job waits until its credential has expired.
AuthInfo=cred_expire=5
MessageTimeout=60
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
StateSaveLocation=$PWD/state
SlurmdSpoolDir=/run/%n
SlurmdPidFile=/run/%n.pid
SlurmctldLogFile=$PWD/controller.log
SlurmdLogFile=$PWD/%n.log
NodeName=n[1-2] CPUs=8 Gres=gpu:8
PartitionName=normal Nodes=ALL Default=YES PriorityTier=1
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
CONF
for number in {0..7}; do
  ln -s /dev/null gpu$number  # Slurm only needs a device file for each GPU
done
echo "Name=gpu File=$PWD/gpu[0-7]" > gres.conf

head -c 128 /dev/urandom > /run/munge/key
chmod 600 /run/munge/key
munged --force --key-file /run/munge/key --seed-file /run/munge/seed --log-file "$PWD/munge.log"

hostname controller
ip link set lo up
ip link add switch type bridge
ip address add 10.213.0.10/24 dev switch
ip link set switch up
slurmctld -c

for number in 1 2; do
  node=n$number
  ip netns add $node
  ip link add name $node type veth peer name eth0 netns $node
  ip link set $node master switch up
  ip -netns $node address add 10.213.0.$number/24 dev eth0
  ip -netns $node link set eth0 up
  ip -netns $node link set lo up
  nsenter --net=/run/netns/$node unshare --uts sh -c "hostname $node && slurmd -N $node"
done

echo ready
exec cat > /dev/null
