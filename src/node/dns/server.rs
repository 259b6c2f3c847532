//! Listens on UDP and TCP.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::Record;
use ipnet::IpNet;
use parking_lot::{RwLock, RwLockReadGuard};
use rand::seq::SliceRandom;
use sampan_util::{Backoff, Shutdown, task};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};

use crate::answer::{Answer, Reply, answer};
use crate::cache::Cache;
use crate::config::Config;
use crate::docker::{self, ClientForwarder, ClientLookup, DockerClient, OutsideNames, OwnServers};
use crate::forward::{Error, Forwarder, read_framed, write_framed};
use crate::message::{DnsTransport, Question};
use crate::metrics::METRICS;
use crate::recent::RecentResponses;
use crate::records::Records;

/// Port 53 is left to the host (Pi-hole, dnsmasq). Pods do not notice: the Service maps it to any
/// port.
const PORT: u16 = 10053;
/// How long a TCP connection may be silent.
const IDLE: Duration = Duration::from_secs(10);
const CONNECTIONS: usize = 256;
/// Aliases followed for one answer.
const CHASES: usize = 8;

pub struct Server {
    records: Arc<RwLock<Records>>,
    /// The records are complete.
    is_synced: AtomicBool,
    forwarder: Forwarder,
    client_forwarder: ClientForwarder,
    clients: Option<Vec<IpNet>>,
    docker_clients: Option<ClientLookup>,
    cache: Cache,
    connections: Arc<Semaphore>,
    /// How many addresses are being served.
    serving: watch::Sender<usize>,
}

impl Server {
    pub fn new(
        records: Arc<RwLock<Records>>,
        forwarder: Forwarder,
        clients: Option<Vec<IpNet>>,
        docker_clients: Option<ClientLookup>,
    ) -> Self {
        Self {
            records,
            is_synced: AtomicBool::new(false),
            client_forwarder: ClientForwarder::new(forwarder.own_addresses()),
            forwarder,
            clients,
            docker_clients,
            cache: Cache::default(),
            connections: Arc::new(Semaphore::new(CONNECTIONS)),
            serving: watch::Sender::new(0),
        }
    }

    fn serves(&self, client: SocketAddr) -> bool {
        let ranges = self.clients.as_ref();
        ranges.is_none_or(|ranges| ranges.iter().any(|range| range.contains(&client.ip())))
    }

    fn docker_client(&self, client: SocketAddr) -> Option<DockerClient> {
        (self.docker_clients.as_ref()?.0)(client.ip())
    }

    /// Returns once so many addresses are served.
    pub async fn serving(&self, addresses: usize) {
        let mut serving = self.serving.subscribe();
        if serving.wait_for(|count| *count >= addresses).await.is_err() {
            // The sender lives in `self`.
            std::future::pending::<()>().await;
        }
    }

    /// Serves one address as soon as this host has it.
    pub async fn serve(self: Arc<Self>, address: SocketAddr, shutdown: Shutdown) {
        tokio::select! {
            () = shutdown.wait() => {}
            () = async {
                let (socket, listener) = bind(address).await;
                tracing::info!(%address, "answering DNS queries");
                self.serving.send_modify(|count| *count += 1);
                tokio::join!(self.clone().serve_datagrams(socket), self.serve_streams(listener));
            } => {}
        }
    }

    async fn serve_datagrams(self: Arc<Self>, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut buffer = vec![0; usize::from(u16::MAX)];
        let mut recent = RecentResponses::default();
        loop {
            let (length, from) = match socket.recv_from(&mut buffer).await {
                Ok((_, from)) if !self.serves(from) => continue,
                Ok(received) => received,
                Err(error) => {
                    // An earlier reply that could not be delivered is reported here.
                    tracing::debug!(%error, "cannot receive a query");
                    continue;
                }
            };
            let (query, generation) = (&buffer[..length], self.records().generation);
            let received = Instant::now();
            // The responses to such a client are for it alone.
            let client = self.docker_client(from);
            if client.is_none()
                && let Some(reply) = recent.get(query, generation, received)
            {
                METRICS.cache_hit(reply);
                METRICS.answered(DnsTransport::Udp, query, reply, received.elapsed());
                send(&socket, reply, from).await;
                continue;
            }
            match self.handle_local(query, DnsTransport::Udp, client.as_ref()) {
                Step::Done(None) => {}
                Step::Done(Some(reply)) => {
                    if client.is_none() {
                        recent.insert(query, &reply);
                    }
                    METRICS.answered(DnsTransport::Udp, query, &reply, received.elapsed());
                    send(&socket, &reply, from).await;
                }
                Step::Forward(question, own) => {
                    let (server, socket, bytes) = (self.clone(), socket.clone(), query.to_vec());
                    task::spawn_contained("dns-query", async move {
                        if let Some(reply) = server.handle_async(*question, own, &bytes).await {
                            METRICS.answered(DnsTransport::Udp, &bytes, &reply, received.elapsed());
                            send(&socket, &reply, from).await;
                        }
                    });
                }
            }
        }
    }

    async fn serve_streams(self: Arc<Self>, listener: TcpListener) {
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        let mut failures = 0;
        loop {
            let Ok(permit) = self.connections.clone().acquire_owned().await else {
                return;
            };
            match listener.accept().await {
                Ok((_, from)) if !self.serves(from) => {}
                Ok((stream, _)) => {
                    failures = 0;
                    let server = self.clone();
                    task::spawn_contained("dns-connection", async move {
                        if let Err(error) = server.serve_stream(stream).await {
                            tracing::trace!(%error, "a DNS connection ended");
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a DNS connection");
                    tokio::time::sleep(backoff.delay(failures)).await;
                    failures += 1;
                }
            }
        }
    }

    async fn serve_stream(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let client = self.docker_client(stream.peer_addr()?);
        loop {
            let bytes = tokio::time::timeout(IDLE, read_framed(&mut stream)).await??;
            let received = Instant::now();
            let reply = match self.handle_local(&bytes, DnsTransport::Tcp, client.as_ref()) {
                Step::Done(reply) => reply,
                Step::Forward(question, own) => self.handle_async(*question, own, &bytes).await,
            };
            let Some(reply) = reply else { return Ok(()) };
            METRICS.answered(DnsTransport::Tcp, &bytes, &reply, received.elapsed());
            tokio::time::timeout(IDLE, write_framed(&mut stream, &reply)).await??;
        }
    }

    pub fn set_synced(&self) {
        self.is_synced.store(true, Ordering::Release);
    }

    pub fn set_config(&self, config: Config) {
        let mut records = self.records.write();
        if *records.config != config {
            records.config = Arc::new(config);
            records.generation += 1;
            // Cached responses may come from servers that the new configuration no longer uses.
            self.cache.clear();
        }
    }

    pub fn set_node_names(&self, names: Config) {
        let mut records = self.records.write();
        records.node_names = names;
        records.generation += 1;
    }

    fn records(&self) -> RwLockReadGuard<'_, Records> {
        self.records.read()
    }

    /// Until the API server has answered, the cluster's names fail: clients would cache an NXDOMAIN.
    fn look_up(&self, query: &Query) -> Answer {
        let is_synced = self.is_synced.load(Ordering::Acquire);
        let records = self.records();
        match answer(query, &records) {
            Answer::Reply(_) if !is_synced => Answer::Reply(Reply::failure()),
            Answer::Forward => records
                .config
                .answer(query)
                .or_else(|| records.node_names.answer(query))
                .map_or(Answer::Forward, Answer::Reply),
            answer => answer,
        }
    }

    /// Answers from the records or the cache, if possible.
    fn handle_local(&self, bytes: &[u8], via: DnsTransport, client: Option<&DockerClient>) -> Step {
        let question = match Question::parse(bytes, via) {
            Ok(question) => question,
            Err(reply) => return Step::Done(reply),
        };
        let known_client = client.filter(|_| self.is_synced.load(Ordering::Acquire));
        if let Some(client) = known_client
            && let Some(reply) = docker::answer(&question.query, client, &self.records())
        {
            return Step::Done(question.reply(shuffled(reply)));
        }
        match self.look_up(&question.query) {
            Answer::Reply(reply) if reply.chase.is_none() => {
                Step::Done(question.reply(shuffled(reply)))
            }
            Answer::Forward => {
                if let Some(client) = known_client
                    && let Some(reply) = docker::complete(&question.query, client, &self.records())
                {
                    return Step::Done(question.reply(shuffled(reply)));
                }
                self.handle_outside_name(question, client)
            }
            Answer::Reply(_) => Step::Forward(Box::new(question), None),
        }
    }

    /// The cache has only what the node's resolvers said, so it is not for a client with other servers, or none.
    fn handle_outside_name(&self, question: Question, client: Option<&DockerClient>) -> Step {
        match client.map(|client| (client, &client.outside_names)) {
            Some((_, OutsideNames::Denied)) => Step::Done(question.fail(ResponseCode::ServFail)),
            Some((client, OutsideNames::Own(named))) => {
                let own = OwnServers {
                    addresses: docker::locate(&named.addresses, client, &self.records()),
                    open_socket: named.open_socket.clone(),
                };
                Step::Forward(Box::new(question), Some(own))
            }
            None | Some((_, OutsideNames::Node)) => match self.cached(&question) {
                Some(reply) => Step::Done(question.relay(reply)),
                None => Step::Forward(Box::new(question), None),
            },
        }
    }

    fn cached(&self, question: &Question) -> Option<Vec<u8>> {
        let reply = self.cache.get(question, Instant::now());
        reply.inspect(|reply| METRICS.cache_hit(reply))
    }

    /// Answers a query that needs an upstream or has a CNAME to follow.
    async fn handle_async(
        &self,
        question: Question,
        own: Option<OwnServers>,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        if let Some(servers) = own {
            let forwarded = self.client_forwarder.forward(&servers, bytes, question.via);
            return match forwarded.await {
                Ok(reply) => question.relay(reply),
                Err(_) => question.fail(ResponseCode::ServFail),
            };
        }
        match self.look_up(&question.query) {
            Answer::Reply(reply) => {
                let reply = self.chase(&question.query, reply, question.via).await;
                question.reply(shuffled(reply))
            }
            Answer::Forward => match self.forward(&question, bytes).await {
                Ok(reply) => question.relay(reply),
                Err(Error::NoUpstream) => question.fail(ResponseCode::Refused),
                Err(error) => {
                    tracing::debug!(name = %question.query.name, %error, "a query stays unanswered");
                    question.fail(ResponseCode::ServFail)
                }
            },
        }
    }

    /// The response of a stub domain's servers or the host's resolvers, from the cache if possible.
    async fn forward(&self, question: &Question, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        if let Some(reply) = self.cached(question) {
            return Ok(reply);
        }
        METRICS.cache_miss();
        let (config, via) = (Arc::clone(&self.records().config), question.via);
        let reply = match config.stub_servers(&question.query.name) {
            Some(servers) => {
                self.forwarder
                    .forward_to(servers.to_vec(), bytes, via)
                    .await?
            }
            None => self.forwarder.forward(bytes, via).await?,
        };
        let records = self.records();
        if Arc::ptr_eq(&records.config, &config) {
            self.cache.insert(question, &reply, Instant::now());
        }
        Ok(reply)
    }

    /// Adds the addresses of the name that an alias points to.
    async fn chase(&self, query: &Query, mut reply: Reply, via: DnsTransport) -> Reply {
        for _ in 0..CHASES {
            let Some(name) = reply.chase.take() else {
                break;
            };
            let next = Query::query(name, query.query_type);
            match self.look_up(&next) {
                Answer::Reply(found) => {
                    reply.answers.extend(found.answers);
                    reply.chase = found.chase;
                }
                Answer::Forward => match self.resolve(next, via).await {
                    Some(records) => reply.answers.extend(records),
                    None => return Reply::failure(),
                },
            }
        }
        reply
    }

    /// `None` if no resolver answers. A truncated response is fetched again over TCP, so that the client gets all of it
    /// or learns that there is more.
    async fn resolve(&self, query: Query, via: DnsTransport) -> Option<Vec<Record>> {
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(query.clone());
        let bytes = message.to_vec().ok()?;
        let mut question = Question {
            message,
            query,
            via,
        };
        loop {
            let reply = self.forward(&question, &bytes).await.ok()?;
            let reply = Message::from_vec(&reply).ok()?;
            if !reply.metadata.truncation || question.via == DnsTransport::Tcp {
                return (reply.metadata.response_code != ResponseCode::ServFail)
                    .then_some(reply.answers);
            }
            question.via = DnsTransport::Tcp;
        }
    }
}

enum Step {
    Done(Option<Vec<u8>>),
    /// With the client's own servers, if the query goes to those.
    Forward(Box<Question>, Option<OwnServers>),
}

fn shuffled(mut reply: Reply) -> Reply {
    shuffle(&mut reply.answers);
    reply
}

/// Clients take the first address, so each gets another first one. A chain of aliases before them keeps its order.
pub(crate) fn shuffle(answers: &mut [Record]) {
    let is_address = |record: &Record| record.record_type().is_ip_addr();
    let first = answers.iter().position(is_address);
    let (_, addresses) = answers.split_at_mut(first.unwrap_or_default());
    if addresses.iter().all(is_address) {
        addresses.shuffle(&mut rand::rng());
    }
}

async fn send(socket: &UdpSocket, reply: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(reply, to).await {
        tracing::debug!(%to, %error, "cannot send a DNS reply");
    }
}

/// Our usual port if it is free at these addresses, else one that is.
pub async fn free_port(addresses: &[IpAddr]) -> u16 {
    const PORT_ATTEMPTS: usize = 10;
    for address in addresses {
        let Err(error) = try_bind(SocketAddr::new(*address, PORT)).await else {
            continue;
        };
        if error.kind() != std::io::ErrorKind::AddrInUse {
            continue;
        }
        // The port that the host chooses for UDP may be in use for TCP.
        for _ in 0..PORT_ATTEMPTS {
            let other = try_bind(SocketAddr::new(*address, 0)).await;
            if let Ok(port) = other.and_then(|(socket, _)| Ok(socket.local_addr()?.port())) {
                tracing::info!(%address, port, "port {PORT} is in use by another program; cluster DNS listens on a different port");
                return port;
            }
        }
    }
    PORT
}

/// Tries until the address is there: the pod network may still be coming up.
async fn bind(address: SocketAddr) -> (UdpSocket, TcpListener) {
    let backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
    let mut failures = 0;
    loop {
        match try_bind(address).await {
            Ok(sockets) => return sockets,
            Err(error) if failures == 10 => {
                tracing::warn!(%address, %error, "cannot listen for DNS queries yet")
            }
            Err(error) => tracing::debug!(%address, %error, "cannot listen for DNS queries yet"),
        }
        tokio::time::sleep(backoff.delay(failures)).await;
        failures += 1;
    }
}

async fn try_bind(address: SocketAddr) -> std::io::Result<(UdpSocket, TcpListener)> {
    let socket = UdpSocket::bind(address).await?;
    // The same port for both, also where the port was left to the host.
    let listener = TcpListener::bind(socket.local_addr()?).await?;
    Ok((socket, listener))
}
