//! Checks in advance that rustls has a crypto provider. Without one, rustls panics at the first connection.

/// The error message for a missing provider.
pub(crate) const NO_PROVIDER: &str = "TLS with rustls needs a crypto provider: enable exactly one of rustls' features \
    `ring` and `aws_lc_rs`, or call `rustls::crypto::ring::default_provider().install_default()` before you build the \
    manager";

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

/// Detects which provider features of rustls are enabled by any crate in the program. rustls has no API for this.
///
/// The modules `ring` and `aws_lc_rs` below are fallbacks. If rustls has a module of the same name, the glob import in
/// `has_single_provider` shadows the fallback. The return type of `default_provider` then shows which one was found.
#[cfg(feature = "tls-rustls")]
mod features {
    use rustls::crypto::CryptoProvider;

    /// Whether exactly one provider is enabled, in which case rustls selects it automatically.
    pub(super) fn has_single_provider() -> bool {
        #[allow(
            unused_imports,
            reason = "unused unless rustls has a provider feature enabled"
        )]
        use rustls::crypto::*;
        is_enabled(ring::default_provider) != is_enabled(aws_lc_rs::default_provider)
    }

    fn is_enabled<T: Provider>(_: fn() -> T) -> bool {
        T::IS_ENABLED
    }

    trait Provider {
        const IS_ENABLED: bool;
    }

    impl Provider for CryptoProvider {
        const IS_ENABLED: bool = true;
    }

    struct Missing;

    impl Provider for Missing {
        const IS_ENABLED: bool = false;
    }

    #[allow(dead_code, reason = "shadowed by the rustls module, if it exists")]
    mod ring {
        pub(super) const fn default_provider() -> super::Missing {
            super::Missing
        }
    }

    #[allow(dead_code, reason = "shadowed by the rustls module, if it exists")]
    mod aws_lc_rs {
        pub(super) const fn default_provider() -> super::Missing {
            super::Missing
        }
    }
}
