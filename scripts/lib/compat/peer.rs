//! A process that locks as it is told: one command a line on the standard input, one answer a line on the standard output.
//!
//! It is compiled against two versions of redlatch, so it may only use what the older of them has.
use std::{
    collections::HashMap,
    env,
    fs::{self, OpenOptions},
    io::Write as _,
    path::Path,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use redlatch::{
    Error, FencingToken, LockGuard, LockManager, LockRequest, LockSet, LockTicket, Node, OwnerToken,
};
use tokio::{sync::mpsc::unbounded_channel, time::sleep};

type Fields = HashMap<String, String>;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut args = env::args().skip(1);
    let (version, nodes) = (args.next().expect("a version"), args.next().expect("nodes"));
    let manager = manager(&nodes);
    let mut peer = Peer { version, manager, guards: HashMap::new(), sets: HashMap::new() };
    let (send, mut lines) = unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| send.send(line))
    });
    println!("ready");
    while let Some(line) = lines.recv().await {
        let mut words = line.split(' ');
        let verb = words.next().unwrap_or_default().to_owned();
        let fields = words.filter_map(|word| word.split_once('='));
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let begun = Instant::now();
        let answer = match peer.obey(&verb, &fields).await {
            Ok(answer) => format!("ok {answer}"),
            Err(error) => format!("error {} {error}", class(&error)),
        };
        // When it was done, by the machine's clock, and how long it took, in microseconds.
        println!("{} {} {}", micros(), begun.elapsed().as_micros(), answer.replace('\n', " "));
    }
    peer.manager.close().await;
}

fn manager(nodes: &str) -> LockManager {
    let urls: Vec<String> = nodes.split(',').map(str::to_owned).collect();
    let builder = match nodes.strip_prefix("cluster:") {
        Some(url) => LockManager::single(cluster(url)),
        None if urls.len() == 1 => LockManager::single(&urls[0]),
        None => LockManager::quorum(urls),
    };
    builder.ttl(Duration::from_secs(10)).build().expect("a manager")
}

fn cluster(url: &str) -> Node {
    Node::cluster([url]).expect("a cluster")
}

struct Peer {
    version: String,
    manager: LockManager,
    guards: HashMap<String, LockGuard>,
    sets: HashMap<String, LockSet>,
}

impl Peer {
    async fn obey(&mut self, verb: &str, fields: &Fields) -> Result<String, Error> {
        let text = |name: &str| fields.get(name).cloned().unwrap_or_default();
        let (key, id) = (text("key"), text("id"));
        let needs_guard =
            ["extend", "valid", "lost", "release", "forget", "ticket"].contains(&verb);
        if needs_guard && !self.guards.contains_key(&id) && !self.sets.contains_key(&id) {
            return Err(Error::Closed);
        }
        match verb {
            "take" | "join" => {
                let request = self.request(fields)?;
                let guard = if verb == "join" {
                    request.acquire_or_extend().await?
                } else if fields.contains_key("wait") {
                    request.acquire().await?
                } else {
                    request.try_acquire().await?
                };
                let token = guard.fencing_token();
                self.guards.insert(id, guard);
                Ok(token.to_string())
            }
            "set" => {
                let keys: Vec<_> = key.split(',').map(str::to_owned).collect();
                let set = self
                    .manager
                    .lock_all(keys)
                    .wait_timeout(time(fields, "wait"))
                    .acquire()
                    .await?;
                self.sets.insert(id, set);
                Ok(String::new())
            }
            "extend" => self.guard(&id).extend(time(fields, "ttl")).await.map(|()| String::new()),
            "valid" => Ok(self.guard(&id).is_valid().to_string()),
            "lost" => {
                let lost = self.guard(&id).lost();
                Ok(match tokio::time::timeout(time(fields, "within"), lost).await {
                    Ok(reason) => format!("{reason:?}"),
                    Err(_) => "held".to_owned(),
                })
            }
            "release" => match self.sets.remove(&id) {
                Some(set) => set.release().await.map(|()| String::new()),
                None => {
                    let guard = self.guards.remove(&id).expect("a guard");
                    guard.release().await.map(|()| String::new())
                }
            },
            "drop" => {
                drop(self.guards.remove(&id));
                Ok(String::new())
            }
            "forget" => {
                self.guards.remove(&id).expect("a guard").forget();
                Ok(String::new())
            }
            "ticket" => {
                let ticket = self.guards.remove(&id).expect("a guard").into_ticket();
                let wire = match text("as").as_str() {
                    "parts" => parts(&ticket),
                    "postcard" => hex(&postcard::to_vec(&ticket).expect("it serialises")),
                    _ => serde_json::to_string(&ticket).expect("it serialises"),
                };
                Ok(wire.replace(' ', "\\u0020"))
            }
            "adopt" => {
                let wire = text("ticket");
                let ticket = match text("as").as_str() {
                    "parts" => from_parts(&wire),
                    "postcard" => match postcard::from_bytes(&unhex(&wire)) {
                        Ok(ticket) => ticket,
                        Err(error) => return Ok(format!("unreadable: {error}")),
                    },
                    _ => match serde_json::from_str(&wire) {
                        Ok(ticket) => ticket,
                        Err(error) => return Ok(format!("unreadable: {error}")),
                    },
                };
                let guard = self.manager.adopt(ticket).await?;
                let token = guard.fencing_token();
                self.guards.insert(id, guard);
                Ok(token.to_string())
            }
            "inspect" => {
                let status = self.manager.inspect(key).await?;
                let owner =
                    status.owner_token().map(|owner| owner.as_str().escape_debug().to_string());
                Ok(format!("held={} owner={}", status.is_held(), owner.unwrap_or_default()))
            }
            "contend" => self.contend(fields).await,
            "accepts" => Ok(accepts().await),
            "once" => {
                let keep = time(fields, "keep");
                let work = async |_: &LockGuard| Ok::<_, Error>(());
                let once = self.request(fields)?.run_once(keep, work).await?;
                Ok(format!("{once:?}"))
            }
            "campaign" => {
                let election = self.manager.election(key).ttl(time(fields, "ttl"));
                let guard =
                    match tokio::time::timeout(time(fields, "wait"), election.campaign()).await {
                        Ok(guard) => guard?,
                        Err(_) => return Ok("waiting".to_owned()),
                    };
                let token = guard.fencing_token();
                self.guards.insert(id, guard);
                Ok(token.to_string())
            }
            "permit" => {
                let permits = text("permits").parse().expect("a number");
                let request = self.manager.semaphore(key, permits).ttl(time(fields, "ttl"));
                let guard = request.try_acquire().await?;
                let token = guard.fencing_token();
                self.guards.insert(id, guard);
                Ok(token.to_string())
            }
            _ => Ok(format!("unknown: {verb}")),
        }
    }

    fn guard(&self, id: &str) -> &LockGuard {
        self.guards.get(id).expect("a guard")
    }

    fn request(&self, fields: &Fields) -> Result<LockRequest, Error> {
        let mut request = self.manager.lock(&fields["key"]);
        for (name, value) in fields {
            request = match name.as_str() {
                "ttl" => request.ttl(time(fields, "ttl")),
                "wait" => request.wait_timeout(time(fields, "wait")),
                "min_hold" => request.min_hold(time(fields, "min_hold")),
                "owner" => request.owner(OwnerToken::new(value)?),
                "renew" => request.auto_renew(),
                "holder" => request.holder(value),
                "unfenced" => request.unfenced(),
                _ => request,
            };
        }
        Ok(request)
    }

    /// Takes the key again and again, and has the witness in `dir` look on, until it has gone `times` times from each version to
    /// itself and to the other.
    async fn contend(&self, fields: &Fields) -> Result<String, Error> {
        let witness = Witness { dir: Path::new(&fields["dir"]), version: &self.version };
        let (times, limit) = (fields["times"].parse().expect("a number"), time(fields, "within"));
        let (mut held, mut failed, begun) = (0_u64, HashMap::<String, u64>::new(), Instant::now());
        let (given_up, mut refusals) = (Path::new(&fields["dir"]).join("given-up"), 0);
        while witness.least() < times && begun.elapsed() < limit && !given_up.exists() {
            match self.request(fields)?.acquire().await {
                Ok(guard) => {
                    held += 1;
                    witness.enter(guard.fencing_token());
                    sleep(Duration::from_micros(held % 4 * 500)).await;
                    witness.leave(guard.is_valid());
                    // One by one, or dropped, as guards end in life.
                    if held % 2 == 0 {
                        guard.release().await?
                    } else {
                        drop(guard)
                    }
                    // Without it, whoever has just released would mostly be the first to ask.
                    sleep(time(fields, "rest") * u32::try_from(held % 3).unwrap_or(0)).await;
                }
                Err(error) => {
                    *failed.entry(format!("{}:{error}", class(&error))).or_default() += 1;
                    refusals += u64::from(!error.is_contended());
                    // It does not get better, and the others need not go on without this one.
                    if refusals == 5 {
                        drop(fs::write(&given_up, ""));
                    }
                    sleep(Duration::from_millis(50)).await;
                }
            }
        }
        Ok(format!("held={held} failed={failed:?}"))
    }
}

/// Files that only one holder at a time may touch.
struct Witness<'a> {
    dir: &'a Path,
    version: &'a str,
}

impl Witness<'_> {
    /// How often the key has gone the way that it has gone least.
    fn least(&self) -> u64 {
        let steps = ["base->base", "base->head", "head->base", "head->head"];
        steps.map(|step| self.count(step)).into_iter().min().unwrap_or(0)
    }

    fn count(&self, step: &str) -> u64 {
        fs::read_to_string(self.dir.join(step)).ok().and_then(|n| n.parse().ok()).unwrap_or(0)
    }

    fn enter(&self, token: FencingToken) {
        let inside = self.dir.join("inside");
        if OpenOptions::new().write(true).create_new(true).open(&inside).is_err() {
            let other = fs::read_to_string(&inside).unwrap_or_default();
            self.say(&format!("two-holders {} beside {other}", self.version));
        }
        fs::write(&inside, self.version).expect("the witness writes");
        let last = fs::read_to_string(self.dir.join("last")).unwrap_or_default();
        let (last_token, last_version, left) = match last.split(' ').collect::<Vec<_>>()[..] {
            [token, version, left] => {
                (token.parse().unwrap_or(0), version, left.parse().unwrap_or(0))
            }
            _ => (0, "-", 0),
        };
        if token.get() <= last_token {
            self.say(&format!(
                "token-not-higher {last_version}->{} {last_token} then {token}",
                self.version
            ));
        }
        let step = format!("{last_version}->{}", self.version);
        fs::write(self.dir.join(&step), (self.count(&step) + 1).to_string())
            .expect("the witness writes");
        let passed = if left > 0 { micros().saturating_sub(left) } else { 0 };
        self.say(&format!("hold {step} {passed}"));
        fs::write(self.dir.join("token"), token.to_string()).expect("the witness writes");
    }

    fn leave(&self, is_valid: bool) {
        if !is_valid {
            self.say(&format!("expired-while-held {}", self.version));
        }
        let token = fs::read_to_string(self.dir.join("token")).unwrap_or_default();
        let last = format!("{token} {} {}", self.version, micros());
        fs::write(self.dir.join("last"), last).expect("the witness writes");
        drop(fs::remove_file(self.dir.join("inside")));
    }

    fn say(&self, line: &str) {
        let file = OpenOptions::new().create(true).append(true).open(self.dir.join("log"));
        file.expect("a log").write_all(format!("{line}\n").as_bytes()).expect("the witness writes");
    }
}

/// What is accepted, and what is refused as a setting that cannot work: `name=ok` or `name=config`, one a blank.
async fn accepts() -> String {
    let mut said = Vec::new();
    let urls = [
        "redis://127.0.0.1",
        "redis://127.0.0.1:6380/3",
        "redis://user:pass@h:1/0",
        "redis://:pass@h",
        "redis://h/?protocol=resp3",
        "redis://h/2?protocol=resp3",
        "redis://h?protocol=resp2",
        "redis://[::1]:6379",
        "redis+unix:///tmp/s.sock",
        "redis+unix:///tmp/s.sock?db=2&user=u&pass=p",
        "unix:///tmp/s.sock",
        "valkey://h:6379",
        "REDIS://h",
        "redis://h/",
        "redis://user@h",
        "redis://h:6379/15",
        "redis://h?x=1",
        "redis://p%40ss:w%2Fd@h",
        "redis://h#insecure",
    ];
    for url in urls {
        let node = Node::open(url);
        said.push(format!(
            "url:{url}={}",
            node.map_or_else(|error| class(&error).to_owned(), |node| node.name().to_owned())
        ));
    }
    let (manager, ms) = (LockManager::in_memory(), Duration::from_millis);
    let lock = |key: &str| manager.lock(key);
    let long = "x".repeat(512);
    let requests = [
        ("ttl-1ms", lock("a").ttl(ms(1))),
        ("ttl-24h", lock("b").ttl(ms(86_400_000))),
        ("renew-every-half", lock("c").ttl(ms(10_000)).auto_renew_every(ms(5_000))),
        ("renew-every-80%", lock("d").ttl(ms(10_000)).auto_renew_every(ms(8_000))),
        ("renew-every-95%", lock("e").ttl(ms(10_000)).auto_renew_every(ms(9_500))),
        ("renew-every-99%-of-1m", lock("f").ttl(ms(60_000)).auto_renew_every(ms(59_400))),
        ("renew-ttl-20ms", lock("g").ttl(ms(20)).auto_renew()),
        ("renew-ttl-3ms", lock("h").ttl(ms(3)).auto_renew()),
        ("max-hold-is-ttl", lock("i").ttl(ms(1_000)).max_hold(ms(1_000)).auto_renew()),
        ("min-hold-24h", lock("j").min_hold(ms(86_400_000))),
        ("min-hold-over-ttl", lock("k").ttl(ms(1_000)).min_hold(ms(5_000))),
        ("wait-0", lock("l").wait_timeout(ms(0))),
        ("key-blank", lock(" ")),
        ("key-longest", lock(&long)),
        ("key-with-colon-fence", lock("m:fence")),
        ("key-in-braces-fence", lock("{n}:fence")),
        ("key-released", lock("o:released")),
        ("key-open-brace", lock("a}b{")),
        ("owner-1-byte", lock("p").owner(OwnerToken::new("x").expect("a token"))),
        ("owner-with-blank", lock("q").owner(OwnerToken::new("a b\n").expect("a token"))),
    ];
    for (name, request) in requests {
        let taken = request.acquire().await;
        said.push(format!("{name}={}", taken.err().map_or("ok", |error| class(&error))));
    }
    for (name, token) in [
        ("owner-control-2", "\u{2}x"),
        ("owner-control-1", "\u{1}x"),
        ("owner-256", &"y".repeat(256)),
    ] {
        said.push(format!(
            "{name}={}",
            OwnerToken::new(token).err().map_or("ok", |error| class(&error))
        ));
    }
    said.join(" ")
}

fn time(fields: &Fields, name: &str) -> Duration {
    let millis = fields.get(name).and_then(|value| value.parse().ok());
    Duration::from_millis(millis.unwrap_or(5_000))
}

fn micros() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock");
    u64::try_from(now.as_micros()).expect("a time of this age")
}

fn class(error: &Error) -> &'static str {
    match error {
        _ if error.is_timeout() && error.is_contended() => "timeout-held",
        _ if error.is_timeout() => "timeout",
        _ if error.is_contended() => "held",
        _ if error.is_unavailable() => "unavailable",
        _ if error.is_not_held() => "not-held",
        _ if error.is_lost() => "lost",
        _ if error.is_config() => "config",
        Error::Closed => "no-guard",
        _ => "other",
    }
}

/// A ticket as programs store it that do not use the feature `serde`.
fn parts(ticket: &LockTicket) -> String {
    let (key, owner) =
        (hex(ticket.key().as_bytes()), hex(ticket.owner_token().as_str().as_bytes()));
    format!("{key}/{owner}/{}/{}", ticket.fencing_token(), ticket.ttl().as_millis())
}

fn from_parts(wire: &str) -> LockTicket {
    let parts: Vec<_> = wire.split('/').collect();
    let text = |hex: &str| String::from_utf8(unhex(hex)).expect("UTF-8");
    let number = |digits: &str| digits.parse().expect("a number");
    let owner = OwnerToken::new(text(parts[1])).expect("an owner token");
    let (token, ttl) =
        (FencingToken::new(number(parts[2])), Duration::from_millis(number(parts[3])));
    LockTicket::new(text(parts[0]), owner, token, ttl)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(hex: &str) -> Vec<u8> {
    let digits = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits");
    (0..hex.len()).step_by(2).map(digits).collect()
}
