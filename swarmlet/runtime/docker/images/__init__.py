"""The engine's images: pulls, pushed images, and the cleanup when its disk fills up."""
