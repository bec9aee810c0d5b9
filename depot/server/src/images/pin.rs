//! Decides which image a user gets for a name: the one that the registry shows now, or during an outage the last one.

use std::{collections::BTreeSet, io, time::Duration};

use gpun_core::{Digest, cuda::CudaVersion, depot::PinnedImage};
use gpun_depot::name::{Name, sha256};
use prost::Message;

use super::{
    ImageRecord, ImageStore,
    routes::Access,
    tags::{KnownTag, TagOwner},
    with_digest,
};
use crate::registry::{Cause, ImageError, Login};

/// How long a name keeps resolving to the same image for the same user, without asking the registry again.
const TAG_CACHE_LIFETIME: Duration = Duration::from_secs(300);

/// The result of [`ImageStore::pin`].
#[derive(Debug)]
pub(crate) struct PinOutcome {
    pub image: PinnedImage,
    /// Tells the user that the registry could not be asked, so that the image may be outdated.
    pub warning: Option<String>,
}

struct ChosenImage {
    digest: Digest,
    record: ImageRecord,
    warning: Option<String>,
}

impl ImageStore {
    /// Resolves a name with the user's login, and grants the image to the user. No layer is fetched yet, because the job
    /// may be refused. The login is remembered for [`ImageStore::progress`], which starts the download.
    pub(crate) fn pin(
        &self,
        uid: u32,
        name: &Name,
        login: Login,
        architectures: &BTreeSet<String>,
    ) -> Result<PinOutcome, ImageError> {
        // A remembered name must not outlast the operators' permission for its registry.
        self.endpoint_of(&name.registry)?;
        self.adopt_released_images()?;
        let ChosenImage { digest, record, warning } = match self.lately_resolved(uid, name) {
            Some(chosen) => chosen,
            None => self.ask_registry(uid, name, &login, architectures)?,
        };
        self.files.touch(&self.record_path(digest))?;
        // A complete image keeps its grant, so that a second name for it cannot take it from the user's running jobs.
        let mut is_there = self.is_complete_for(uid, digest, &record);
        if !is_there {
            let source = with_digest(name, digest);
            self.grant(uid, digest, &source)?;
            is_there = self.missing_blobs(&source, &record).is_empty();
            if !is_there {
                self.reset_download(&source, login);
            }
        }
        let image = PinnedImage {
            digest,
            bytes: record.bytes,
            cuda: CudaVersion::parse(&record.cuda),
            architectures: record.architectures,
            is_sent: false,
            is_there,
        };
        Ok(PinOutcome { image, warning })
    }

    fn is_complete_for(&self, uid: u32, image: Digest, record: &ImageRecord) -> bool {
        self.is_granted(uid, image) && self.missing_for(uid, image, record).is_ok_and(|missing| missing.is_empty())
    }

    /// Returns the image that a name has lately resolved to for this user, if the depot still has it.
    fn lately_resolved(&self, uid: u32, name: &Name) -> Option<ChosenImage> {
        let tag = self.tags.get(TagOwner::User(uid), name)?;
        if tag.age? >= TAG_CACHE_LIFETIME || !self.is_granted(uid, tag.image) {
            return None;
        }
        Some(ChosenImage { digest: tag.image, record: self.read_record(tag.image).ok()?, warning: None })
    }

    fn ask_registry(
        &self,
        uid: u32,
        name: &Name,
        login: &Login,
        architectures: &BTreeSet<String>,
    ) -> Result<ChosenImage, ImageError> {
        let routes = self.routes(name, login)?;
        let resolved = routes.first_success(|route| Ok((self.resolve(route, name, architectures)?, route.access)));
        let resolved = resolved.inspect_err(|error| tracing::warn!(%name, %error, "cannot resolve an image's name"));
        let ((digest, record), access) = match resolved {
            Ok(resolved) => resolved,
            Err(error) if error.is_outage() => return self.use_last_known(uid, name, error),
            Err(error) => {
                self.forget_refused(uid, routes.last.access, name, error.cause)?;
                return Err(routes.explain(error, &name.registry));
            }
        };
        self.files.replace(&self.record_path(digest), &record.encode_to_vec())?;
        if let Err(error) = self.remember_name(uid, access, name, digest) {
            tracing::warn!(%name, %error, "cannot store an image's name; asking the registry again next time");
        }
        Ok(ChosenImage { digest, record, warning: None })
    }

    fn remember_name(&self, uid: u32, access: Access, name: &Name, image: Digest) -> io::Result<()> {
        for owner in tag_owners(uid, access) {
            self.tags.remember(owner, name, image)?;
            self.tags.remember(owner, &with_digest(name, image), image)?;
        }
        Ok(())
    }

    fn grant(&self, uid: u32, image: Digest, source: &Name) -> io::Result<()> {
        if self.granted_name(uid, image)?.as_ref() == Some(source) {
            return Ok(());
        }
        self.files.replace(&self.grant_path(image, uid), source.to_string().as_bytes())
    }

    /// Forgets what the registry has withdrawn, so that a later outage does not bring it back.
    fn forget_refused(&self, uid: u32, access: Access, name: &Name, cause: Cause) -> io::Result<()> {
        for owner in tag_owners(uid, access) {
            match cause {
                Cause::Denied => self.tags.forget_repository(owner, name)?,
                Cause::Missing | Cause::Refused => self.tags.forget(owner, name)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the image that the name last referred to for this user or for everyone. Without one, returns `outage`.
    fn use_last_known(&self, uid: u32, name: &Name, outage: ImageError) -> Result<ChosenImage, ImageError> {
        let Some(tag) = self.last_known(uid, name) else { return Err(outage) };
        let record = self.read_record(tag.image)?;
        // Users write a name with `/`, where its stored form has `#`.
        let shown_name = name.to_string().replacen('#', "/", 1);
        let warning = format!("cannot check {shown_name}: {outage}; {}", describe_substitute(name, tag));
        tracing::warn!(%name, error = %outage, "cannot resolve an image's name; using its last known digest");
        Ok(ChosenImage { digest: tag.image, record, warning: Some(warning) })
    }

    fn last_known(&self, uid: u32, name: &Name) -> Option<KnownTag> {
        let mut known = Vec::new();
        known.extend(self.tags.get(TagOwner::User(uid), name));
        known.extend(self.tags.get(TagOwner::Everyone, name));
        // Released versions have left grants without tags. An incomplete image does not count, because its grant would
        // move to a repository that has not shown it to the user.
        if let Some(image) = sha256(&name.version)
            && self.read_record(image).is_ok_and(|record| self.is_complete_for(uid, image, &record))
        {
            known.push(KnownTag { image, age: None });
        }
        known.into_iter().filter(|tag| self.files.exists(&self.record_path(tag.image))).min_by_key(|tag| tag.age)
    }
}

/// Returns the users for whom an answer of the registry holds.
fn tag_owners(uid: u32, access: Access) -> Vec<TagOwner> {
    match access {
        Access::User => vec![TagOwner::User(uid)],
        Access::Anonymous | Access::SiteShared | Access::SiteIfPublic => vec![TagOwner::User(uid), TagOwner::Everyone],
    }
}

fn describe_substitute(name: &Name, tag: KnownTag) -> String {
    if sha256(&name.version).is_some() {
        return "using the depot's copy".to_owned();
    }
    let minutes = tag.age.unwrap_or_default().as_secs() / 60;
    let when = match minutes {
        0..2 => "a moment".to_owned(),
        2..120 => format!("{minutes} minutes"),
        120..2880 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / 1440),
    };
    format!("using the image that it named {when} ago, sha256:{}", tag.image)
}
