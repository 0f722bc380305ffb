# Starts a member of etcd. One with an empty volume takes the place of its predecessor, if the others run.
set -e
me=$(hostname) data=/var/lib/postgresql/data/etcd state=new
cert=/run/secrets/cert key=/run/secrets/key
ctl="etcdctl --endpoints https://etcd1:2379,https://etcd2:2379,https://etcd3:2379"

if [ ! -d $data/member ] && members=$($ctl member list); then
  old=$(echo "$members" | grep "//$me:2379" | cut -d, -f1)
  if [ -n "$old" ]; then
    $ctl member remove "$old"
    members=
  fi
  echo "$members" | grep -q "//$me:2380" ||
    until $ctl member add "$me" --peer-urls "https://$me:2380"; do sleep 2; done
  state=existing
fi

# Clients and peers must show the certificate. A peer's address changes with each task, so it is not checked.
exec etcd --name "$me" --data-dir $data --auto-compaction-retention 1 \
  --listen-client-urls https://0.0.0.0:2379 --advertise-client-urls "https://$me:2379" \
  --client-cert-auth --trusted-ca-file $cert --cert-file $cert --key-file $key \
  --listen-peer-urls https://0.0.0.0:2380 --initial-advertise-peer-urls "https://$me:2380" \
  --peer-client-cert-auth --peer-trusted-ca-file $cert --peer-cert-file $cert --peer-key-file $key \
  --experimental-peer-skip-client-san-verification \
  --initial-cluster etcd1=https://etcd1:2380,etcd2=https://etcd2:2380,etcd3=https://etcd3:2380 \
  --initial-cluster-state $state
