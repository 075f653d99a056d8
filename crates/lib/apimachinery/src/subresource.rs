//! The subresources of the Kubernetes API, such as `pods/status`.

/// A subresource that the API server implements. `Option<Subresource>` is `None` for the object
/// itself.
///
/// Authorization and the audit log use names instead, because an aggregated API or an RBAC rule may
/// have any subresource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    /// Approves or denies a CertificateSigningRequest.
    Approval,
    /// Connects to the main process of a container.
    Attach,
    /// Assigns a pod to a node.
    Binding,
    /// Adds ephemeral containers to a pod.
    EphemeralContainers,
    /// Deletes a pod if its PodDisruptionBudget allows it.
    Eviction,
    /// Runs a command in a container.
    Exec,
    /// Changes the `spec.finalizers` of a Namespace.
    Finalize,
    /// Reads the log of a container.
    Log,
    /// Forwards connections to the ports of a pod.
    PortForward,
    /// Proxies HTTP requests to a pod, Service or node.
    Proxy,
    /// Changes the resources of a running pod.
    Resize,
    /// Reads or sets the replica count of a workload.
    Scale,
    /// Writes the `status` of an object.
    Status,
    /// Issues a token for a ServiceAccount.
    Token,
    /// Explains the scheduling of a pod. Only the gRPC API of Ironclad has it.
    Why,
}

impl Subresource {
    /// Returns the subresource called `name`, or `None` if the name is empty or unknown.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "approval" => Self::Approval,
            "attach" => Self::Attach,
            "binding" => Self::Binding,
            "ephemeralcontainers" => Self::EphemeralContainers,
            "eviction" => Self::Eviction,
            "exec" => Self::Exec,
            "finalize" => Self::Finalize,
            "log" => Self::Log,
            "portforward" => Self::PortForward,
            "proxy" => Self::Proxy,
            "resize" => Self::Resize,
            "scale" => Self::Scale,
            "status" => Self::Status,
            "token" => Self::Token,
            "why" => Self::Why,
            _ => return None,
        })
    }

    /// Returns the name in URL paths, RBAC rules and `managedFields`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Approval => "approval",
            Self::Attach => "attach",
            Self::Binding => "binding",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Eviction => "eviction",
            Self::Exec => "exec",
            Self::Finalize => "finalize",
            Self::Log => "log",
            Self::PortForward => "portforward",
            Self::Proxy => "proxy",
            Self::Resize => "resize",
            Self::Scale => "scale",
            Self::Status => "status",
            Self::Token => "token",
            Self::Why => "why",
        }
    }

    /// Returns the name of `subresource`, or an empty string for the object itself.
    pub fn name_or_empty(subresource: Option<Self>) -> &'static str {
        subresource.map_or("", Self::as_str)
    }
}

impl std::fmt::Display for Subresource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
