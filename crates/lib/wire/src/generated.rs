//! One module for each protobuf package.
#![allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]

/// The descriptors of every service, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/ironclad.bin"));

/// Ironclad's object and node services (`proto/apiserver`).
pub mod apiserver {
    tonic::include_proto!("ironclad.api.v1");
}

/// The etcd v3 services (`proto/etcd`).
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's user and role messages (`proto/etcd`).
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's key-value pairs and events (`proto/etcd`).
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// The subset of the Container Runtime Interface (CRI) that the node agent uses (`proto/cri`).
pub mod cri {
    tonic::include_proto!("runtime.v1");
}

/// The device plugin interface (`proto/kubelet`).
pub mod devices {
    tonic::include_proto!("v1beta1");
}

/// The kubelet's Dynamic Resource Allocation (DRA) plugin API (`proto/kubelet`).
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// The store's peer protocol and its extensions to the etcd API (`proto/store`).
pub use ironclad::store::v1 as store;

// Nested like the protobuf package, because the generated code refers to etcd's messages by
// relative path.
mod ironclad {
    pub mod store {
        pub mod v1 {
            tonic::include_proto!("ironclad.store.v1");
        }
    }
}

/// The kubelet's PodResources API (`proto/kubelet`).
pub mod pod_resources {
    tonic::include_proto!("v1");
}

/// The kubelet plugin registration API (`proto/kubelet`).
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The Container Storage Interface (CSI) (`proto/csi`).
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The KMS v2 plugin API for encryption at rest (`proto/kms`).
pub mod kms {
    tonic::include_proto!("v2");
}
