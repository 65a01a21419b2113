-- title: lz4 for the input and history of jobs

select {schema}.prefer_lz4('{schema}.job', 'history', 'input');
