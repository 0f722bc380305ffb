"""The dashboard's pages, and the widths and themes in which they are looked at."""

PAGES = (
    *("/", "/services", "/services/shop_web", "/stacks", "/stacks/shop", "/stacks/shop/edit", "/nodes"),
    *("/nodes/manager1", "/map", "/logs", "/logs?stack=shop", "/networks", "/networks/shop_default"),
    *("/routes", "/volumes", "/files", "/events?show=all", "/services/gone", "/gone"),
)
LOOKS = ((1400, "light"), (1400, "dark"), (390, "dark"))
