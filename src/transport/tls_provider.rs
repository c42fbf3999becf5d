//! Checks in advance that rustls has a crypto provider. Without one, rustls panics at the first connection.

/// The error message for a missing provider.
pub(crate) const NO_PROVIDER: &str = "TLS with rustls needs a crypto provider: enable exactly one of rustls' features \
    `ring` and `aws_lc_rs`, or call `CryptoProvider::install_default` before you build the manager";

/// Whether the application has installed a provider, or the features of rustls enable exactly one.
#[cfg(feature = "tls-rustls")]
pub(crate) fn has_provider() -> bool {
    rustls::crypto::CryptoProvider::get_default().is_some() || features::has_single_provider()
}

/// Always `true`, because only rustls needs a crypto provider.
#[cfg(not(feature = "tls-rustls"))]
pub(crate) const fn has_provider() -> bool {
    true
}

/// Starts a client configuration with the same provider as redis-rs uses. Panics unless [`has_provider`] is true.
#[cfg(feature = "tls-rustls")]
#[allow(
    deprecated,
    reason = "since rustls 0.23.49, only deprecated calls select the provider from its features"
)]
pub(super) fn config_builder() -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>
{
    rustls::ClientConfig::builder()
}

/// Detects which provider features of rustls are enabled by any crate in the program. rustls has no API for this.
///
/// The modules `ring` and `aws_lc_rs` below are fallbacks without cipher suites. If rustls has a module of the same
/// name, the glob import in `has_single_provider` shadows the fallback.
#[cfg(feature = "tls-rustls")]
mod features {
    /// Whether exactly one provider is enabled, in which case rustls selects it automatically.
    pub(super) fn has_single_provider() -> bool {
        #[allow(
            unused_imports,
            reason = "unused unless rustls has a provider feature enabled"
        )]
        use rustls::crypto::*;
        ring::ALL_CIPHER_SUITES.is_empty() != aws_lc_rs::ALL_CIPHER_SUITES.is_empty()
    }

    #[allow(dead_code, reason = "shadowed by the rustls module, if it exists")]
    mod ring {
        pub(super) static ALL_CIPHER_SUITES: &[()] = &[];
    }

    #[allow(dead_code, reason = "shadowed by the rustls module, if it exists")]
    mod aws_lc_rs {
        pub(super) static ALL_CIPHER_SUITES: &[()] = &[];
    }
}
