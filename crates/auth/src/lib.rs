//! Identity: who a certificate or token stands for, and how the cluster makes them.
//!
//! [`pki`] is the cluster's own authority and the certificates it issues; [`token`] signs and checks
//! service-account tokens and reads static token files; [`request`] makes, reads and signs requests for certificates;
//! [`identity`] is the user that comes out of either; [`cluster`] keeps all of it in one directory; [`bootstrap`] has the
//! tokens by which machines join, and [`pin`] the way in which they know the cluster. Nothing here decides what a user may do.

pub mod bootstrap;
pub mod cert_dir;
pub mod csr;
pub mod identity;
pub mod node_component;
pub mod pki;
pub mod previous_certificate;
pub mod pubkey_pin;
pub mod serving_names;
pub mod token;

pub use identity::User;
