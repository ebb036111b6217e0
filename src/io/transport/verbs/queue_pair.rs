//! RAII wrappers for queue pairs and completion queues, released in the order that libibverbs requires.

use std::ffi::{c_int, c_void};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use rdma_sys as sys;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use tokio::sync::OwnedSemaphorePermit;

use super::device::{Device, VerbsError, check_errno, check_route, failed};
use super::region::RECEIVE_ACCESS;
use super::sysfs::Address;
use super::{handshake, status};

/// A completion channel.
pub(super) struct Channel {
    channel: *mut sys::ibv_comp_channel,
    device: Arc<Device>,
}

// SAFETY: libibverbs locks a channel's state, so its queues may be created and destroyed on several threads at once.
unsafe impl Send for Channel {}
// SAFETY: as above.
unsafe impl Sync for Channel {}

impl Channel {
    pub(super) fn new(device: &Arc<Device>) -> Result<Self, VerbsError> {
        // SAFETY: the device is open.
        let channel = unsafe { (device.api.create_comp_channel)(device.context) };
        if channel.is_null() {
            return Err(failed("ibv_create_comp_channel"));
        }
        let channel = Self { channel, device: Arc::clone(device) };
        let call = |error: rustix::io::Errno| VerbsError::Call { call: "fcntl", detail: error.to_string() };
        let flags = fcntl_getfl(channel.events()).map_err(call)?;
        fcntl_setfl(channel.events(), flags | OFlags::NONBLOCK).map_err(call)?;
        Ok(channel)
    }

    pub(super) fn events(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor stays open as long as the channel does.
        unsafe { BorrowedFd::borrow_raw((*self.channel).fd) }
    }

    /// The tag of the next completion queue with an event, if any.
    pub(super) fn event(&self) -> Option<u64> {
        let mut queue = std::ptr::null_mut();
        let mut tag = std::ptr::null_mut();
        // SAFETY: the channel is live, and its descriptor is non-blocking.
        if unsafe { (self.device.api.get_cq_event)(self.channel, &raw mut queue, &raw mut tag) } != 0 {
            return None;
        }
        // Acknowledge immediately: the queue cannot be destroyed until then.
        // SAFETY: the kernel withdraws the events of a destroyed queue, so this queue is live.
        unsafe { (self.device.api.ack_cq_events)(queue, 1) };
        Some(tag as u64)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        // SAFETY: every completion queue on this channel holds an `Arc` of it, so none is left.
        unsafe { (self.device.api.destroy_comp_channel)(self.channel) };
    }
}

/// A reliable-connection (RC) queue pair with its completion queue.
pub(super) struct QueuePair {
    pair: *mut sys::ibv_qp,
    queue: *mut sys::ibv_cq,
    /// The source address.
    address: Address,
    /// Destroying the pair has failed.
    is_leaked: bool,
    slot: Slot,
    channel: Arc<Channel>,
}

// SAFETY: libibverbs ties neither a queue pair nor a completion queue to the thread that created it.
unsafe impl Send for QueuePair {}

/// The tag that identifies a queue pair, and the permit that counts it against the limit on open queue pairs.
pub(super) struct Slot {
    /// The number that its completion events carry.
    pub(super) tag: u64,
    pub(super) _permit: OwnedSemaphorePermit,
}

/// A completion.
pub(super) struct Completion {
    /// The work request's id.
    pub(super) request: u64,
    pub(super) status: u32,
    pub(super) vendor: u32,
    /// The immediate data, if this completes a receive.
    pub(super) announced: Option<u32>,
}

/// A write.
pub(super) struct Request<'a> {
    pub(super) number: u64,
    pub(super) local: &'a [(u64, u32)],
    pub(super) local_key: u32,
    pub(super) remote: u64,
    pub(super) remote_key: u32,
    /// Whether it generates a completion.
    pub(super) signalled: bool,
    /// Immediate data, delivered to the peer once the write has landed.
    pub(super) immediate: Option<u32>,
}

/// The retry settings of a queue pair.
#[derive(Clone, Copy)]
pub(super) struct RetrySettings {
    /// The retransmission timeout, as the exponent in 4.096 µs × 2^timeout.
    pub(super) timeout: u8,
    /// The number of retransmissions.
    pub(super) retries: u8,
    /// The number of retries when the peer has no receive posted (RNR).
    pub(super) receive_retries: u8,
    /// The delay between those retries, in the verbs RNR timer encoding.
    pub(super) receive_pause: u8,
}

impl QueuePair {
    /// Creates a pair with queue depths `sends` and `receives`, and `gather_entries` per send.
    pub(super) fn new(
        channel: &Arc<Channel>,
        address: Address,
        slot: Slot,
        sends: u32,
        receives: u32,
        gather_entries: usize,
    ) -> Result<Self, VerbsError> {
        let Device { api, context, domain, .. } = &*channel.device;
        let channel = Arc::clone(channel);
        let entries = c_int::try_from(sends.saturating_add(receives)).unwrap_or(c_int::MAX);
        // SAFETY: the device is open and the channel belongs to it.
        let queue = unsafe { (api.create_cq)(*context, entries, slot.tag as *mut c_void, channel.channel, 0) };
        if queue.is_null() {
            return Err(failed("ibv_create_cq"));
        }
        // SAFETY: a plain C structure, for which all zeros is valid.
        let mut init: sys::ibv_qp_init_attr = unsafe { std::mem::zeroed() };
        init.send_cq = queue;
        init.recv_cq = queue;
        init.qp_type = sys::ibv_qp_type::IBV_QPT_RC;
        init.cap.max_send_wr = sends;
        init.cap.max_recv_wr = receives;
        init.cap.max_send_sge = u32::try_from(gather_entries).unwrap_or(1);
        init.cap.max_recv_sge = 1;
        // SAFETY: the domain and the queue belong to the same open device.
        let pair = unsafe { (api.create_qp)(*domain, &raw mut init) };
        if pair.is_null() {
            let error = failed("ibv_create_qp");
            // SAFETY: no queue pair uses the completion queue, because creating one just failed.
            unsafe { (api.destroy_cq)(queue) };
            return Err(error);
        }
        Ok(Self { pair, queue, address, is_leaked: false, slot, channel })
    }

    fn device(&self) -> &Device {
        &self.channel.device
    }

    pub(super) fn tag(&self) -> u64 {
        self.slot.tag
    }

    pub(super) fn number(&self) -> u32 {
        // SAFETY: the pair is live until `self` is dropped.
        unsafe { (*self.pair).qp_num }
    }

    /// Moves to INIT, where receives can be posted. The peer may write only if `receives` is set.
    pub(super) fn initialise(&mut self, receives: bool) -> Result<(), VerbsError> {
        use sys::ibv_qp_attr_mask as Mask;
        let mut to = attributes(sys::ibv_qp_state::IBV_QPS_INIT);
        to.port_num = self.device().port.number;
        to.pkey_index = self.device().port.partition_index();
        to.qp_access_flags = if receives { RECEIVE_ACCESS.unsigned_abs() } else { 0 };
        let mask = [Mask::IBV_QP_STATE, Mask::IBV_QP_PKEY_INDEX, Mask::IBV_QP_PORT, Mask::IBV_QP_ACCESS_FLAGS];
        self.modify("ibv_modify_qp to INIT", to, &mask)
    }

    /// Moves to RTR (ready to receive), from this peer only. Blocks while the peer's address is resolved.
    pub(super) fn receive_from(&mut self, peer: &handshake::End, retry: RetrySettings) -> Result<(), VerbsError> {
        use sys::ibv_qp_attr_mask as Mask;
        let mut to = attributes(sys::ibv_qp_state::IBV_QPS_RTR);
        to.path_mtu = u32::from(peer.mtu.min(self.device().mtu));
        to.dest_qp_num = peer.queue_pair;
        to.rq_psn = peer.first_packet;
        // RDMA reads are never used, but some devices require at least 1.
        to.max_dest_rd_atomic = 1;
        to.min_rnr_timer = retry.receive_pause;
        to.ah_attr.is_global = 1;
        to.ah_attr.grh.dgid = sys::ibv_gid { raw: peer.gid };
        to.ah_attr.grh.sgid_index = self.address.gid_index;
        to.ah_attr.grh.hop_limit = 64;
        to.ah_attr.grh.traffic_class = self.device().traffic_class;
        to.ah_attr.sl = self.device().service_level;
        to.ah_attr.dlid = peer.lid;
        to.ah_attr.port_num = self.device().port.number;
        let mask = [
            Mask::IBV_QP_STATE,
            Mask::IBV_QP_AV,
            Mask::IBV_QP_PATH_MTU,
            Mask::IBV_QP_DEST_QPN,
            Mask::IBV_QP_RQ_PSN,
            Mask::IBV_QP_MAX_DEST_RD_ATOMIC,
            Mask::IBV_QP_MIN_RNR_TIMER,
        ];
        self.modify("ibv_modify_qp to RTR", to, &mask)
    }

    /// Moves to RTS (ready to send).
    pub(super) fn send_from(&mut self, first_packet: u32, retry: RetrySettings) -> Result<(), VerbsError> {
        use sys::ibv_qp_attr_mask as Mask;
        let mut to = attributes(sys::ibv_qp_state::IBV_QPS_RTS);
        to.sq_psn = first_packet;
        to.max_rd_atomic = 1;
        to.timeout = retry.timeout;
        to.retry_cnt = retry.retries;
        to.rnr_retry = retry.receive_retries;
        let mask = [
            Mask::IBV_QP_STATE,
            Mask::IBV_QP_SQ_PSN,
            Mask::IBV_QP_MAX_QP_RD_ATOMIC,
            Mask::IBV_QP_TIMEOUT,
            Mask::IBV_QP_RETRY_CNT,
            Mask::IBV_QP_RNR_RETRY,
        ];
        self.modify("ibv_modify_qp to RTS", to, &mask)
    }

    /// Moves to the error state, which stops all traffic and flushes outstanding requests.
    pub(super) fn stop(&mut self) -> Result<(), VerbsError> {
        let to = attributes(sys::ibv_qp_state::IBV_QPS_ERR);
        self.modify("ibv_modify_qp to ERR", to, &[sys::ibv_qp_attr_mask::IBV_QP_STATE])
    }

    fn modify(
        &mut self,
        call: &'static str,
        mut to: sys::ibv_qp_attr,
        mask: &[sys::ibv_qp_attr_mask],
    ) -> Result<(), VerbsError> {
        let mask = mask.iter().fold(0, |all, one| all | one.0);
        // SAFETY: the pair is live, and the structure is fully initialised.
        let code = unsafe { (self.device().api.modify_qp)(self.pair, &raw mut to, mask.cast_signed()) };
        check_route(call, code)
    }

    /// Posts a receive for one announcement.
    pub(super) fn receive(&mut self) -> Result<(), VerbsError> {
        let mut request =
            sys::ibv_recv_wr { wr_id: 0, next: std::ptr::null_mut(), sg_list: std::ptr::null_mut(), num_sge: 0 };
        let mut bad = std::ptr::null_mut();
        // SAFETY: the pair is live; the request is read before the call returns, and refers to no memory.
        check_errno("ibv_post_recv", unsafe { sys::ibv_post_recv(self.pair, &raw mut request, &raw mut bad) })
    }

    /// Posts a write.
    ///
    /// # Safety
    /// The local ranges must lie within a region of this device that stays registered until the write completes or this
    /// queue pair is dropped.
    pub(super) unsafe fn write(&mut self, request: &Request<'_>) -> Result<(), VerbsError> {
        let lkey = request.local_key;
        let mut gather_entries: Vec<sys::ibv_sge> =
            request.local.iter().map(|&(addr, length)| sys::ibv_sge { addr, length, lkey }).collect();
        // SAFETY: a plain C structure, for which all zeros is valid.
        let mut work_request: sys::ibv_send_wr = unsafe { std::mem::zeroed() };
        work_request.wr_id = request.number;
        work_request.sg_list = gather_entries.as_mut_ptr();
        work_request.num_sge = c_int::try_from(gather_entries.len()).unwrap_or(c_int::MAX);
        work_request.opcode = sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE;
        if let Some(announced) = request.immediate {
            work_request.opcode = sys::ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM;
            work_request.imm_data_invalidated_rkey_union.imm_data = announced.to_be();
        }
        work_request.send_flags = if request.signalled { sys::ibv_send_flags::IBV_SEND_SIGNALED.0 } else { 0 };
        work_request.wr.rdma = sys::rdma_t { remote_addr: request.remote, rkey: request.remote_key };
        let mut bad = std::ptr::null_mut();
        // SAFETY: the pair is live; the request and its gather list are read before the call returns; the caller
        // guarantees the memory that they refer to.
        check_errno("ibv_post_send", unsafe { sys::ibv_post_send(self.pair, &raw mut work_request, &raw mut bad) })
    }

    /// Asks for an event with the next completion.
    pub(super) fn arm(&mut self) -> Result<(), VerbsError> {
        // SAFETY: the completion queue is live until `self` is dropped.
        check_errno("ibv_req_notify_cq", unsafe { sys::ibv_req_notify_cq(self.queue, 0) })
    }

    /// The next completion, if there is one.
    pub(super) fn completion(&mut self) -> Result<Option<Completion>, VerbsError> {
        // SAFETY: a plain C structure, for which all zeros is valid.
        let mut found: sys::ibv_wc = unsafe { std::mem::zeroed() };
        // SAFETY: the queue is live, and `found` holds one completion.
        match unsafe { sys::ibv_poll_cq(self.queue, 1, &raw mut found) } {
            0 => Ok(None),
            1 => {
                let is_announced =
                    found.status == status::SUCCESS && found.opcode == sys::ibv_wc_opcode::IBV_WC_RECV_RDMA_WITH_IMM;
                // SAFETY: this completion type stores the immediate data there, and any bytes are a valid `u32`.
                let announced = unsafe { found.imm_data_invalidated_rkey_union.imm_data };
                Ok(Some(Completion {
                    request: found.wr_id,
                    status: found.status,
                    vendor: found.vendor_err,
                    announced: is_announced.then(|| u32::from_be(announced)),
                }))
            }
            _ => Err(failed("ibv_poll_cq")),
        }
    }

    /// Destroys the pair. Returns true on success: the device then accepts no more packets for it, and has written all
    /// that it accepted.
    pub(super) fn destroy(mut self) -> bool {
        self.destroy_pair()
    }

    fn destroy_pair(&mut self) -> bool {
        // SAFETY: the pair exists and is not used again; a failed destroy is not retried.
        if !self.pair.is_null() && !self.is_leaked && unsafe { (self.device().api.destroy_qp)(self.pair) } == 0 {
            self.pair = std::ptr::null_mut();
        } else if !self.pair.is_null() && !std::mem::replace(&mut self.is_leaked, true) {
            tracing::warn!("destroying a queue pair failed; it is leaked until exit");
        }
        self.pair.is_null()
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        if self.destroy_pair() {
            // SAFETY: the only queue pair that used this completion queue has been destroyed.
            unsafe { (self.device().api.destroy_cq)(self.queue) };
        }
    }
}

fn attributes(state: sys::ibv_qp_state::Type) -> sys::ibv_qp_attr {
    // SAFETY: a plain C structure, for which all zeros is valid.
    let mut attributes: sys::ibv_qp_attr = unsafe { std::mem::zeroed() };
    attributes.qp_state = state;
    attributes
}
