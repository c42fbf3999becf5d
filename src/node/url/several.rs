//! What the URL of a cluster or of Sentinels says: some servers of one deployment, in one URL.

use redis::{ConnectionInfo, RedisConnectionInfo};

use super::{
    Ignored, Target, UrlFault,
    address::Authority,
    cut, info,
    parameters::{Draft, Parameters, decoded},
    parts::Parts,
    read_database,
    scheme::{Scheme, Security, is_master_name},
};

/// `user:password@host:port,host:port/database?parameters`.
pub(super) fn cluster(rest: &str, security: Security) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    let (addresses, mut draft) = list(&parts, Scheme::Cluster(security))?;
    read_database(&mut draft, parts.path)?;
    draft.read(&parts)?;
    if draft.hides_client_info() {
        return Err(UrlFault::new(
            "the parameter `client_info`: connections to a cluster always send it",
        ));
    }
    let Parameters { settings, ignored, .. } = draft.said();
    Ok((Target::Cluster(infos(addresses, security, &settings)?), ignored))
}

/// `user:password@host:port,host:port/master-name/database?parameters`, where user and password are the master's.
pub(super) fn sentinel(rest: &str, security: Security) -> Result<(Target, Ignored), UrlFault> {
    let parts = Parts::of(rest);
    let (addresses, mut draft) = list(&parts, Scheme::Sentinel(security))?;
    let (name, database) = cut(parts.path.trim_start_matches('/'), '/');
    let master_name = decoded(name)?;
    if !is_master_name(&master_name) {
        return Err(UrlFault::new(MASTER_NAME));
    }
    read_database(&mut draft, database.unwrap_or_default())?;
    draft.read(&parts)?;
    let Parameters { settings, to_sentinels, ignored } = draft.said();
    let sentinels = infos(addresses, security, &to_sentinels)?;
    Ok((Target::Sentinel { sentinels, master_name, settings }, ignored))
}

/// Where the servers are, and as whom to log in.
fn list(parts: &Parts<'_>, scheme: Scheme) -> Result<(Vec<Authority>, Draft), UrlFault> {
    let (credentials, list) = parts.credentials()?;
    let addresses = list.split(',').map(|address| Authority::read(address, scheme.default_port()));
    let addresses = addresses.collect::<Result<_, _>>()?;
    let mut draft = Draft::new(scheme);
    draft.log_in(credentials.unwrap_or_default())?;
    Ok((addresses, draft))
}

fn infos(
    addresses: Vec<Authority>,
    security: Security,
    settings: &RedisConnectionInfo,
) -> Result<Vec<ConnectionInfo>, UrlFault> {
    let info = |address: Authority| info(address.over(security), settings.clone());
    addresses.into_iter().map(info).collect()
}

pub(super) const MASTER_NAME: &str = "the name of the master (letters, digits and . - _) must follow the Sentinels, \
                                      as in redis-sentinel://host1:26379,host2:26379/mymaster";
