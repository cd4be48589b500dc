//! Every kind of finding that `ikadactl check` can report.

use crate::check::{Finding, Severity, Topic};

macro_rules! causes {
    ($($topic:ident { $($cause:ident = $id:literal,)* })*) => {
        /// The kind of a finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Cause { $($($cause,)*)* }

        impl Cause {
            /// All causes, in the order of their topics.
            pub const ALL: &'static [Cause] = &[$($(Cause::$cause,)*)*];

            /// The `id` of its findings. One that ends in `-unknown` says that something could not
            /// be checked.
            pub fn id(self) -> &'static str {
                match self { $($(Cause::$cause => $id,)*)* }
            }

            /// The check that reports it.
            pub fn topic(self) -> Topic {
                match self { $($(Cause::$cause => Topic::$topic,)*)* }
            }
        }
    };
}

causes! {
    Api {
        ApiUnreachable = "api-unreachable",
    }
    Quorum {
        NoQuorum = "no-quorum",
        WritesStopped = "writes-stopped",
        EvenVoters = "even-voters",
        MemberDown = "member-down",
        MemberBehind = "member-behind",
        MemberUnfit = "member-unfit",
        MemberUnknown = "member-unknown",
        LinkBroken = "link-broken",
        PortClosed = "port-closed",
        OtherCluster = "other-cluster",
    }
    Disks {
        StoreAlarm = "store-alarm",
        StoreQuota = "store-quota",
        DiskFull = "disk-full",
        DiskSlow = "disk-slow",
    }
    Clocks {
        ClockOffset = "clock-offset",
        ProxyClock = "proxy-clock",
    }
    Versions {
        NodeUnknown = "node-unknown",
        NodeVersions = "node-versions",
        EnvoyVersion = "envoy-version",
        SidecarVersion = "sidecar-version",
        ZoneVersion = "zone-version",
    }
    Settings {
        SettingsDiffer = "settings-differ",
        ReloadFailed = "reload-failed",
    }
    Certificates {
        PeerCertificateExpired = "peer-certificate-expired",
        ServerCertificateExpiring = "server-certificate-expiring",
        CaExpiring = "ca-expiring",
        CaUnusable = "ca-unusable",
        ExternalCaFailing = "external-ca-failing",
        ClientCertificateExpiring = "client-certificate-expiring",
        ClientCertificateUnusable = "client-certificate-unusable",
        ProxyCertificateExpiring = "proxy-certificate-expiring",
        CertificateRejected = "certificate-rejected",
        CertificateIssuersDiffer = "certificate-issuers-differ",
    }
    Tokens {
        AdminTokenExpiring = "admin-token-expiring",
        ZoneTokenExpiring = "zone-token-expiring",
        ProxyTokenExpiring = "proxy-token-expiring",
        SigningKeyInvalid = "signing-key-invalid",
    }
    Ports {
        OpenPort = "open-port",
    }
    Backups {
        NoBackups = "no-backups",
        BackupFailed = "backup-failed",
    }
    Zones {
        ZoneNotJoined = "zone-not-joined",
        ZoneDisconnected = "zone-disconnected",
        ZoneBehind = "zone-behind",
        ZoneDegraded = "zone-degraded",
        ZoneUnknown = "zone-unknown",
        ZoneHeld = "zone-held",
        ZoneWithheld = "zone-withheld",
        ZoneUnsynced = "zone-unsynced",
        ZoneDuplicateName = "zone-duplicate-name",
        IngressMissing = "ingress-missing",
        IngressUnreachable = "ingress-unreachable",
        IngressMisadvertised = "ingress-misadvertised",
        TunnelMissing = "tunnel-missing",
        TunnelBroken = "tunnel-broken",
        TunnelUnknown = "tunnel-unknown",
        LargePacketsLost = "large-packets-lost",
        EgressMissing = "egress-missing",
        EgressUnreachable = "egress-unreachable",
    }
    Proxies {
        NodeOverloaded = "node-overloaded",
        ProxiesOffline = "proxies-offline",
        ProxyOffline = "proxy-offline",
        ProxyRefused = "proxy-refused",
        ProxyRejects = "proxy-rejects",
        ProxyAddressStale = "proxy-address-stale",
        ProxyAddressUnproven = "proxy-address-unproven",
        ProxyJoinUnfinished = "proxy-join-unfinished",
        ProxyDuplicateName = "proxy-duplicate-name",
        ProxyNotReady = "proxy-not-ready",
        FirstUseOff = "first-use-off",
        ProxiesUnknown = "proxies-unknown",
        ServiceDown = "service-down",
        CallsFailing = "calls-failing",
        CallsRejected = "calls-rejected",
        CallsUnknown = "calls-unknown",
        PlainTextRejected = "plain-text-rejected",
        SidecarBypassed = "sidecar-bypassed",
        RateLimitUnreachable = "rate-limit-unreachable",
        RateLimitFailing = "rate-limit-failing",
        CloudFailing = "cloud-failing",
    }
    Policies {
        VipsExhausted = "vips-exhausted",
        DerivationStopped = "derivation-stopped",
        DerivationIncomplete = "derivation-incomplete",
        ProtectionGap = "protection-gap",
        ShareExceeded = "share-exceeded",
        PolicyNoEffect = "policy-no-effect",
        PermissionAnyNamespace = "permission-any-namespace",
        PoliciesUnknown = "policies-unknown",
        StateUnknown = "state-unknown",
    }
    Kubernetes {
        KubernetesUnreachable = "kubernetes-unreachable",
        KubernetesHeld = "kubernetes-held",
        KubernetesUnknown = "kubernetes-unknown",
        ObjectRejected = "object-rejected",
        GatewayApiProblem = "gateway-api-problem",
        ServicePlainText = "service-plain-text",
        SidecarMissing = "sidecar-missing",
        SidecarOutdated = "sidecar-outdated",
        TakeoverBlocked = "takeover-blocked",
        TakeoverUnfinished = "takeover-unfinished",
    }
}

impl Cause {
    /// A finding with this cause.
    pub fn finding(
        self,
        severity: Severity,
        subject: impl ToString,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding {
            id: self.id().to_owned(),
            topic: self.topic(),
            severity,
            subject: subject.to_string(),
            message: message.into(),
            fix: fix.into(),
        }
    }
}
