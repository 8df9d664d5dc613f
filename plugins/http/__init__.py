"""REST APIs as source, and webhooks as sink.

    system      describes its URLs to commands, connections and the web page
    source      the source: cuts the time to collect, adds fields, makes batches
    levels      walks through the pages, for each record of their parents
    endpoint    one endpoint: builds requests, takes the records out of responses
    options     the options of the source
    plans       what follows from the options alone; small tasks share it
    sink        the webhook
    client      sends requests: authenticates them and respects the rate limit

Five small parts cover the ways in which APIs differ:

    template    places values in requests
    selector    takes values from responses
    answer      says what a response means
    body        reads JSON, JSON Lines, CSV and XML; `records` finds the records in it
    sign_in     tokens, passwords, logins

If the task does not say where the rows and the next page are:

    choices     chooses the missing options, and keeps them for the run
    lists       finds the list that holds the rows
    conventions lists the usual ways of paging that fit a response
    probing     tests them with a few requests
    advice      writes the options that the user must set
    page_tasks  recognises tasks that differ only in their page or offset

Below them:

    paging      decides which page to request next
    old_positions decodes a stored position of any release
    envelope    finds the tokens, flags and totals beside the records
    page_status compares the code in a response with that of the pages which have rows
    empty_pages decides whether a response without rows is an error or an expired login
    graphql     recognises the errors that GraphQL reports beside its data
    selection   leaves out records that the run did not ask for
    run_memory  carries what an incremental run has learned to the next one
    known_rows  leaves out the rows at the cursor and below it that the sinks have
    known_parents finds the parents that no earlier run has read
    rewinds     doubts an API that was restored, and has new rows below the cursor
    row_samples recognises the rows of an only parent under another address
    request_times chooses the layout of `{since}`, and sends it early if the API's zone is unknown
    unix_times  tells a Unix time in the future from a large id
    range_zones doubts a range that the API seems to understand in another zone
    time_zone   converts bounds and cursors to the API's local time
    cached      keeps responses, and asks only whether they have changed
    echo        masks the credentials that a server repeats in its response
    urls        builds URLs without changing their spelling
    request     a request, and how errors describe it
    redirects   which redirects are followed, and what their targets may see
    fetch       a response, after its redirects and within the size limits
    exchange    one request with its time limit, and its errors
    host_queue  the requests that wait for the connections to one host
    timer       stops the timeout of a request while the node itself makes it wait
    buffering   bounds the memory of the bodies that arrive at the same time
    session     the pooled HTTP session of a process, and the limits on requests
    connector   resolves names and opens sockets under the `[network]` rules

Files behind a URL, crawls, feeds and catalogs send their requests through this folder too. So `redirects`, `answer`,
`echo` and `session` hold the rules for all of them, and `tests/contracts/test_http_rules.py` tests each plugin.

The pages of an API depend on each other, so a run is one shard. A range run has one shard for each part of the range. A
page is a batch, and the position after it names the next page to request.

May import `plugins.shared`. Only `connector` and `exchange` import aiohttp when they are loaded, because most worker
processes never need it.
"""
