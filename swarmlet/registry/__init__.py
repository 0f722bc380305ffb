"""Names of images, and what their registries know about them: digests and platforms.

Used wherever a user names an image. `logins` finds the credentials of `docker login`. Nothing here pulls
images, which is the engines' work.
"""
