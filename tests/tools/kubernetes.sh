#!/bin/sh
# Kubernetes on one host, with a registry at localhost:5000 and four volumes. Its files go into the current folder.
# tests/tools/containers.py starts it as the first process of new network, mount and process namespaces.
set -eu
[ $$ = 1 ] || { echo "start it with: unshare --net --pid --kill-child --mount-proc" >&2; exit 2; }
for program in containerd runc docker-registry /usr/lib/cni/bridge ip openssl etcd coredns \
    kubectl kubelet kube-apiserver kube-controller-manager kube-scheduler; do
    command -v $program >/dev/null || { echo "$program is missing; see docs/operate/deploy.md" >&2; exit 2; }
done
HOST=10.244.0.1
export KUBECONFIG="$PWD/kubeconfig"
start() { "$@" >"$1.log" 2>&1 & }

# The programs have fixed paths in these folders.
for folder in /run /var/lib /var/log; do mkdir -p ".$folder" && mount --bind ".$folder" $folder; done
# The kubelet would change these settings for the whole host, so it gets copies.
for file in /proc/sys/vm/overcommit_memory /proc/sys/vm/panic_on_oom /proc/sys/kernel/panic* /proc/sys/kernel/keys/root_*; do
    cp --parents "$file" . && mount --bind ".$file" "$file"
done
mount --make-rshared /
ip link set lo up
ip link add pods type bridge
ip address add $HOST/24 dev pods
ip link set pods up

mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods",
 "plugins": [{"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost:5000/pause"
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
evictionHard: { nodefs.available: 1% }
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
clusterDNS: [$HOST]
clusterDomain: cluster.local
resolvConf: ""
END
cat >registry.yaml <<END
version: 0.1
storage: { filesystem: { rootdirectory: $PWD/images } }
http: { addr: "127.0.0.1:5000" }
END
printf '. {\n kubernetes cluster.local {\n kubeconfig kubeconfig here\n }\n}\n' >Corefile
openssl genrsa -out accounts.key 2048
echo admin,admin,admin,system:masters >tokens.csv
kubectl config set-cluster here --server https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token admin
kubectl config set-context here --cluster here --user admin
kubectl config use-context here

start docker-registry serve registry.yaml
start containerd --config containerd.toml
start etcd
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens.csv \
    --advertise-address $HOST --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP \
    --service-account-issuer here --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
until kubectl get --raw /readyz; do sleep 1; done
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --hostname-override host --node-ip $HOST
start coredns

for number in 0 1 2 3; do
    mkdir volume-$number
    kubectl apply -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volume-$number }
  nodeAffinity:
    required:
      nodeSelectorTerms: [matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }]]
END
done
until kubectl wait --for condition=Ready node/host; do sleep 1; done
touch ready
wait
