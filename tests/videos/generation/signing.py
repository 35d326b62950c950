"""Signs a prepared MP4 as `api.generate` signs its videos."""

from magicid import storage
from magicid.adapters import provenance
from magicid.models.backbones import base_sha256
from magicid.videos._generation.request import Source
from magicid.videos._generation.safeguards import new_claim, signer_from, with_earlier_parts


def signed(video, recipe, version, earlier=b""):
    source = Source("video", "", "", storage.sha256_bytes(earlier)) if earlier else None
    claim = new_claim(recipe.name, base_sha256(recipe), [version], source)
    return provenance.sign(video, with_earlier_parts(claim, earlier), signer_from())
