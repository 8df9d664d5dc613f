"""Sources for web sites and feeds. They need the extra `web`.

    crawl     visits the pages of a site, and makes batches of them
    options   the options of a crawl
    urls      the normal form of each URL, and which URLs belong to a crawl
    frontier  which URLs are known and which are next; survives the death of a node
    losses    compares a crawl with the last published one, so that a partial crawl never replaces it
    items     turns the items of pages into records, each once, and compares them with the last crawl
    history   stores what a crawl has found, for the next one
    review    judges a finished crawl: broken selectors, lost pages, deleted items
    doubts    reports the evidence that rows or values are missing
    visitor   fetches a page, with the help of the next five modules
    client    sends requests politely: robots.txt, delays, cookies
    login     logs in with a form, and again when the session expires
    browser   runs the JavaScript of a page in Chromium
    parameters  removes session ids from links
    downloads  stores the files that records link to
    error_pages  tells an error page from a page that is meant to be downloaded
    page      takes fields and links out of a page or a sitemap
    selectors, extraction, structured
              the forms of selectors, their use on a page, and JSON-LD and tables
    feed      RSS and Atom

Each site is one shard, and a shard follows no link to another site. So no two nodes visit the same page, and they need
not exchange URLs. A crawl that may follow links between sites is a single shard.
"""
