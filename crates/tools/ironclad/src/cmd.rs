//! One module per subcommand that needs a host of the cluster. The others are in `commands`.

pub(crate) mod backup;
pub(crate) mod certificate;
pub(crate) mod cluster;
pub(crate) mod cluster_status;
pub(crate) mod config;
pub(crate) mod daemon;
pub(crate) mod doctor;
pub(crate) mod down;
pub(crate) mod envtest;
pub(crate) mod image_prune;
pub(crate) mod ingress;
pub(crate) mod install;
pub(crate) mod join;
pub(crate) mod kubeconfig;
pub(crate) mod migrate;
pub(crate) mod node_delete;
pub(crate) mod restart;
pub(crate) mod sandbox;
pub(crate) mod secrets_encrypt;
pub(crate) mod simulate;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod up;
pub(crate) mod upgrade;
