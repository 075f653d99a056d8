//! Code generated from `proto/`: messages, clients and servers. No logic lives here.
#![allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]

/// The descriptors of every service, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/ironclad.bin"));

/// Our own object and node services (`proto/apiserver`).
pub mod apiserver {
    tonic::include_proto!("ironclad.api.v1");
}

/// The etcd v3 services (`proto/etcd`).
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Permissions of etcd's users (`proto/etcd`).
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's key-value pairs and events (`proto/etcd`).
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// The container runtime interface, as far as we use it (`proto/cri`).
pub mod cri {
    tonic::include_proto!("runtime.v1");
}

/// The device plugin interface (`proto/kubelet`).
pub mod devices {
    tonic::include_proto!("v1beta1");
}

/// What a node asks of drivers of devices (`proto/kubelet`).
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// What the store's members say to each other, and what it serves beyond etcd's API (`proto/store`).
pub use ironclad::store::v1 as store;

// As deep as its package's name, by which it finds etcd's messages.
mod ironclad {
    pub mod store {
        pub mod v1 {
            tonic::include_proto!("ironclad.store.v1");
        }
    }
}

/// How plugins make themselves known to a node (`proto/kubelet`).
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// What is asked of storage drivers (`proto/csi`).
pub mod csi {
    tonic::include_proto!("csi.v1");
}
