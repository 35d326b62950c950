"""Read the LoRA files of other tools into the form of a published adapter, and write PEFT's folder format."""

from magicid.models.lora_formats.reading import ImportedLora, read

__all__ = ["ImportedLora", "read"]
