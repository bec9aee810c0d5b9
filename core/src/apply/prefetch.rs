//! Records what nodes fetch ahead, and which data they have. [`crate::prefetch`] and [`crate::project`] describe the
//! method.

use super::Applier;
use crate::{
    Digest, JobId, NodeId, Refusal,
    prefetch::{FetchNeed, ImageFetch},
    version,
};

impl Applier<'_> {
    /// Orders a node to fetch the image and the data of a waiting job. Returns 0 if that is no longer needed.
    pub(super) fn order_fetch(&mut self, id: JobId, node: NodeId) -> Result<u32, Refusal> {
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        let need = self.state.node(node).ok_or(Refusal::UnknownNode)?.fetch_need(job, self.now);
        if need != FetchNeed::Order || !job.is_ready() {
            return Ok(0);
        }
        self.add_fetch(id, node);
        Ok(1)
    }

    /// Orders a node that expects a sealed job to fetch what it lacks, and the save with which a training leaves.
    pub(super) fn fetch_for_arrival(&mut self, id: JobId, node: NodeId) {
        let (Some(job), Some(next)) = (self.state.job(id), self.state.node(node)) else { return };
        if self.state.entry_version() < version::STREAMED_SAVES || !job.spec.is_sealed() || self.is_fetching(id, node) {
            return;
        }
        let lacks_save = job.saves_to_depot()
            && next.inventory.fetches_saves
            && next.has_room_for_fetch(self.now)
            && !next.fetches.iter().any(|fetch| fetch.has_save_of(job));
        if lacks_save || next.fetch_need(job, self.now) == FetchNeed::Order {
            self.add_fetch(id, node);
        }
    }

    fn add_fetch(&mut self, id: JobId, node: NodeId) {
        let Some(job) = self.state.job(id) else { return };
        let Some(image) = job.fetchable_image() else { return };
        let Some(next) = self.state.node(node) else { return };
        let has_save = (job.saves_to_depot() && next.inventory.fetches_saves) || next.fetches_checkpoint_of(job);
        let fetch = ImageFetch {
            job: id,
            uid: job.owner.uid,
            digest: image.digest,
            is_sent: image.is_sent,
            ordered: self.now,
            is_over: false,
            lists: job.spec.distinct_data_folders().map(|folder| folder.list).collect(),
            save_of: Some(job.attempt).filter(|attempt| has_save && attempt.0 > 0),
        };
        self.change_node(node, |node| node.add_fetch(fetch));
    }

    /// Returns whether a node has been ordered to fetch a job's image, and has not reported the end of that.
    pub(super) fn is_fetching(&self, id: JobId, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| node.fetches.iter().any(|fetch| fetch.job == id && !fetch.is_over))
    }

    /// Records that a node has the data folders of a job that has started there.
    pub(super) fn note_data_on_node(&mut self, id: JobId, node: NodeId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let uid = job.owner.uid;
        let lists: Vec<Digest> = job.spec.distinct_data_folders().map(|folder| folder.list).collect();
        if lists.iter().all(|list| self.state.node(node).is_none_or(|node| node.has_just_used(uid, *list, now))) {
            return;
        }
        self.change_node(node, |node| {
            for list in lists {
                node.note_cached(uid, list, now);
            }
        });
    }

    pub(super) fn end_fetch(&mut self, id: JobId, node: NodeId) {
        // A job whose move was called off has yet to make its last save.
        let has_stayed = self.state.job(id).is_some_and(|job| job.holds_resources())
            && self.state.node(node).is_some_and(|node| !self.state.expects(node, id));
        self.change_node(node, |node| {
            for fetch in node.fetches.iter_mut().filter(|fetch| fetch.job == id) {
                fetch.is_over = true;
                fetch.save_of.take_if(|_| has_stayed);
            }
        });
    }
}
